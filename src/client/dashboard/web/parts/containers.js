// What each container of a pod or a pod template is given: its command, environment and mounts. Secrets and ConfigMaps are linked, never read.

import { h } from "../lib/dom.js";
import { entries, toText } from "../lib/format.js";
import { boundedTable, literal, remark } from "./excerpts.js";
import { card, facts, link } from "./states.js";

const ROLES = { containers: "Container", initContainers: "Init container", ephemeralContainers: "Ephemeral container" };
const CONTAINERS_MAX = 50;

/** Custom workloads follow the convention of `spec.template`. @param {Kind} kind @param {Item} object @returns {Json} */
function podSpecOf({ id }, { spec, template }) {
  return id === "pods" ? spec : id === "podtemplates" ? template?.spec : (spec?.jobTemplate?.spec ?? spec)?.template?.spec;
}

/** @param {string} kind @param {Json} reference @param {string | undefined} namespace @param {Child} [detail] */
function source(kind, { name, optional, items }, namespace, detail) {
  const files = entries(items).map(({ key, path }) => (key === path ? toText(key) : `${toText(key)} as ${toText(path)}`));
  return [`${kind} `, link({ kind, name: toText(name) }, namespace), detail, remark(files.join(", "), optional && "optional")];
}

/** @param {Json} variable @param {Item} object @returns {Child} */
function valueOf({ value, valueFrom }, object) {
  if (!valueFrom) return value ? literal(value) : h("span", { class: "muted" }, "empty");
  const { secretKeyRef, configMapKeyRef, fieldRef, resourceFieldRef, fileKeyRef } = valueFrom;
  const keyed = secretKeyRef ?? configMapKeyRef;
  if (keyed) return source(secretKeyRef ? "Secret" : "ConfigMap", keyed, object.metadata.namespace, [", key ", literal(keyed.key)]);
  if (fieldRef) {
    const found = object.kind === "Pod" && toText(fieldRef.fieldPath).split(".").reduce((/** @type {Json} */ holder, key) => holder?.[key], object);
    return typeof found === "string" ? [literal(found), remark(fieldRef.fieldPath)] : ["The pod's ", literal(fieldRef.fieldPath)];
  }
  if (resourceFieldRef) return [literal(resourceFieldRef.resource), ` of ${toText(resourceFieldRef.containerName) || "this container"}`];
  return fileKeyRef ? ["Key ", literal(fileKeyRef.key), " of ", literal(fileKeyRef.path), ` in volume ${toText(fileKeyRef.volumeName)}`] : literal(valueFrom);
}

/** In the order of the kubelet, where later rows override earlier ones. @param {Json} container @param {Item} object @returns {Child[][]} */
function environmentOf({ env, envFrom }, object) {
  const imported = entries(envFrom).map(({ prefix, secretRef, configMapRef }) => [
    literal(`${toText(prefix)}*`),
    ["Every key of ", source(secretRef ? "Secret" : "ConfigMap", secretRef ?? configMapRef ?? {}, object.metadata.namespace)],
  ]);
  return [...imported, ...entries(env).map((variable) => [literal(variable.name), valueOf(variable, object)])];
}

/** @param {Json} volume or one source of a projected volume @param {Item} object @returns {Child} */
function originOf({ name, ...sources }, object) {
  const { namespace } = object.metadata;
  const [type, details] = Object.entries(sources).find(([, value]) => value && typeof value === "object") ?? ["emptyDir", {}];
  const claim = (/** @type {unknown} */ claimName) => ["Claim ", link({ kind: "PersistentVolumeClaim", name: toText(claimName) }, namespace)];
  switch (type) {
    case "configMap": return source("ConfigMap", details, namespace);
    case "secret": return source("Secret", { name: details.secretName, ...details }, namespace);
    case "persistentVolumeClaim": return claim(details.claimName);
    case "ephemeral": return [object.kind === "Pod" ? claim(`${object.metadata.name}-${name}`) : "A claim for each pod", remark("deleted with the pod")];
    case "emptyDir": return ["emptyDir", remark(details.medium === "Memory" && "in memory", details.sizeLimit && `at most ${toText(details.sizeLimit)}`)];
    case "hostPath": return [literal(details.path), " of the node"];
    case "nfs": return ["NFS ", literal(`${toText(details.server)}:${toText(details.path)}`)];
    case "csi": return ["CSI driver ", literal(details.driver)];
    case "image": return ["Image ", literal(details.reference)];
    case "serviceAccountToken": return "Service account token";
    case "downwardAPI": return ["Fields of the pod", remark(entries(details.items).map(({ path }) => toText(path)).join(", "))];
    case "projected": return entries(details.sources).map((one) => h("div", {}, originOf(one, object)));
    default: return type;
  }
}

/** @param {Json} container @param {Json} spec of the pod @param {Item} object @returns {Child[][]} */
function mountsOf({ volumeMounts, volumeDevices }, spec, object) {
  const volumes = new Map(entries(spec.volumes).map((volume) => [volume.name, volume]));
  const templates = new Set(entries(object.spec?.volumeClaimTemplates).map(({ metadata }) => metadata?.name));
  return [...entries(volumeMounts), ...entries(volumeDevices)].map(({ name, mountPath, devicePath, subPath, subPathExpr, readOnly }) => {
    const volume = volumes.get(name);
    // The kubelet mounts these read-only, whatever the mount requests.
    const isReadOnly = readOnly || volume?.persistentVolumeClaim?.readOnly || volume?.nfs?.readOnly || volume?.csi?.readOnly || ["configMap", "secret", "projected", "downwardAPI", "image"].some((type) => volume?.[type]);
    const origin = templates.has(name) ? "A claim for each pod, from its template" : volume ? originOf(volume, object) : "No volume has this name";
    const part = subPath || subPathExpr;
    return [[literal(mountPath ?? devicePath), remark(devicePath && "block device", isReadOnly && "read-only")], [toText(name), remark(part && `only ${toText(part)}`)], origin];
  });
}

/** @param {Kind} kind @param {Item} object */
export function containerCards(kind, object) {
  const spec = podSpecOf(kind, object);
  const all = Object.entries(ROLES).flatMap(([field, role]) => entries(spec?.[field]).map((container) => ({ role, container })));
  // Quotes show where an argument with spaces ends.
  const words = (/** @type {unknown} */ list) => Array.isArray(list) && list.length > 0 && literal(list.map(toText).map((word) => (/^[^\s']+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`)).join(" "));
  const cards = all.slice(0, CONTAINERS_MAX).map(({ role, container }) => {
    const [environment, mounts] = [environmentOf(container, object), mountsOf(container, spec, object)];
    const ports = entries(container.ports).map(({ name, containerPort, protocol }) => `${toText(containerPort)}/${toText(protocol) || "TCP"}${name ? ` (${toText(name)})` : ""}`);
    return card(
      `${role} ${toText(container.name)}`,
      facts([["Image", toText(container.image)], ["Command", words(container.command)], ["Arguments", words(container.args)], ["Ports", ports.join(", ")]]),
      environment.length > 0 && boundedTable(["Environment variable", "Value"], environment),
      mounts.length > 0 && boundedTable(["Mount", "Volume", "Source"], mounts),
    );
  });
  return [cards, all.length > CONTAINERS_MAX && h("p", { class: "muted" }, `${all.length - CONTAINERS_MAX} more containers are in the YAML.`)];
}
