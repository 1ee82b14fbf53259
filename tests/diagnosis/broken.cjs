// Broken situations, and the first finding that each must give. situations.cjs describes the fields.
//
// Sources name an analyzer of k8sgpt (pkg/analyzer), a code of Popeye (codes.md) or a thread on GitHub.
// "common" marks a well-known mistake without a particular thread.

const { coracle, deployment, hello, hosts, object, pod, service, shell, shellArchive } = require("../dashboard/cluster.cjs");
const { ABSENT_IMAGE, HOST, NAMESPACE, annotated, autoscaler, basicAuth, budget, claim, configMap, cronJob, daemonSet, gateway, headless, httpRoute, httpd, job } = require("./objects.cjs");
const { mounting, onNode, policy, quota, secret, site, statefulSet, usingClaim, visitor, volume, web, webIngress, webService, webhook, withSpec } = require("./objects.cjs");

const WEB = "Deployment/web";
const CLAIM = "PersistentVolumeClaim/data";
const AUTOSCALER = "HorizontalPodAutoscaler/web";
const FINALIZER = "example.com/cleanup";

const probe = (action, rest) => ({ ...action, periodSeconds: 5, failureThreshold: 1, ...rest });
const passwordFrom = (name, key) => ({ env: [{ name: "PASSWORD", valueFrom: { secretKeyRef: { name, key } } }] });
const nodeTerms = (key, value) => ({ nodeSelectorTerms: [{ matchExpressions: [{ key, operator: "In", values: [value] }] }] });
const withTls = (secretName) => withSpec(webIngress(), { tls: [{ hosts: [HOST], secretName }] });
const held = (one) => ({ ...one, metadata: { ...one.metadata, finalizers: [FINALIZER] } });
const balancer = (name) => withSpec(service(name, "web"), { type: "LoadBalancer", ports: [{ port: 9001, targetPort: "http" }] });
/** Admission must know a restriction before the workload arrives. */
const onceRefused = (workload) => async (namespace) => {
  await namespace.refuses(pod("trial", workload.spec.template.spec.containers[0]));
  namespace.apply(workload);
};

let isAgentDead = false;
function killAgent(namespace) {
  if (isAgentDead) return;
  namespace.wait("deployment", "--all", "--for=condition=Available");
  hosts("kill", "a1");
  isAgentDead = true;
}

const containers = {
  crash: {
    source: "k8sgpt pod, Popeye 205: the program exits with an error",
    objects: site(shell("echo cannot reach the database; exit 3")),
    first: ["crash-loop", WEB, /\b3\b/],
  },
  "exits-zero": {
    source: "common: a command that finishes, in a Deployment",
    objects: [web(shell("echo done"))],
    first: ["crash-loop", WEB, /\b0\b|success|finish/],
  },
  oom: {
    source: "k8sgpt pod, Popeye 112: the program needs more memory than its limit",
    objects: site(shell("x=x; while :; do x=$x$x; done", { resources: { limits: { memory: "16Mi" } } })),
    first: ["out-of-memory", WEB, /16Mi/],
  },
  "no-command": {
    source: "k8sgpt pod: the image lacks the command",
    objects: site({ command: ["/app/server"] }),
    first: ["container-cannot-start", WEB, /\/app\/server/],
  },
  "not-executable": {
    source: "common: a script from a ConfigMap, without defaultMode",
    objects: [configMap("scripts", { "run.sh": "#!/bin/sh\nsleep 9999\n" }), web(...mounting({ configMap: { name: "scripts" } }, shell("", { command: ["/data/run.sh"] })))],
    first: ["container-cannot-start", WEB, /permission denied|not executable/i],
  },
  "init-crash": {
    source: "k8sgpt pod: an init container fails",
    objects: site({}, { initContainers: [shell("exit 1", { name: "migrate" })] }),
    first: ["crash-loop", WEB, /migrate/],
  },
  "sidecar-crash": {
    source: "k8sgpt pod: the second container fails",
    objects: site({}, { containers: [hello, shell("exit 1", { name: "exporter" })] }),
    first: ["crash-loop", WEB, /exporter/],
  },
  liveness: {
    source: "common: a liveness probe on the wrong port kills a server that works",
    objects: site({ livenessProbe: probe({ tcpSocket: { port: 8081 } }) }),
    first: ["liveness-probe-failing", WEB, /liveness/i],
  },
  "startup-probe": {
    source: "common: the startup probe gives up before a slow program listens",
    objects: site(shell("sleep 600; exec busybox httpd -f -p 8080", { startupProbe: probe({ tcpSocket: { port: 8080 } }) })),
    first: ["liveness-probe-failing", WEB, /startup/i],
  },
  "readiness-path": {
    source: "k8sgpt pod, Popeye 204: the readiness probe requests a path that does not exist",
    objects: site(httpd(8080, { readinessProbe: probe({ httpGet: { port: 8080, path: "/healthz" } }) })),
    first: ["readiness-probe-failing", WEB, /404/],
  },
  "readiness-port": {
    source: "k8sgpt pod: the readiness probe uses a closed port",
    objects: site({ readinessProbe: probe({ httpGet: { port: 3000 } }) }),
    first: ["readiness-probe-failing", WEB, /3000/],
  },
  "readiness-gate": {
    source: "common: a readiness gate of a cloud's controller, which this cluster lacks",
    objects: site({}, { readinessGates: [{ conditionType: "example.com/registered" }] }),
    first: ["pod-not-ready", WEB, /example\.com\/registered/],
  },
  "post-start": {
    source: "k8sgpt pod: the postStart hook fails",
    objects: [web({ lifecycle: { postStart: { exec: { command: ["false"] } } } })],
    first: ["container-cannot-start", WEB, /postStart/i],
  },
  "image-pull": {
    source: "k8sgpt pod: the registry is unreachable",
    objects: site({ image: ABSENT_IMAGE }),
    first: ["image-unavailable", WEB, /127\.0\.0\.1:5000/],
  },
  "image-never": {
    source: "k8sgpt pod: an image that was built elsewhere, with imagePullPolicy Never",
    objects: site({ image: ABSENT_IMAGE, imagePullPolicy: "Never" }),
    first: ["image-unavailable", WEB, /Never/],
  },
  "image-elsewhere": {
    source: "canonical/microk8s 2526: the image was imported on another node",
    objects: site(shell("sleep 9999", { image: "localhost/elsewhere:1" }), onNode("a1")),
    next: () => coracle("s1", "images", "import", shellArchive("localhost/elsewhere:1")),
    first: ["image-unavailable", WEB, /on the node s1.*images push.*images import FILE`? on a1/s],
  },
  "image-always": {
    source: "common: an imported image with the tag latest is always pulled",
    objects: site(shell("sleep 9999", { image: "localhost/always" }), onNode("a1")),
    next: () => coracle("a1", "images", "import", shellArchive("localhost/always:latest")),
    first: ["image-unavailable", WEB, /on its node a1.*IfNotPresent/s],
  },
  "image-not-pushed": {
    source: "common: the manifest was applied, but its image was not pushed",
    objects: site({ image: `cluster.coracle.local/${NAMESPACE}/web:1` }),
    first: ["image-unavailable", WEB, /coracle images push/],
  },
  "two-builds": {
    source: "common: a new build of one tag was imported on only one node",
    objects: [daemonSet(shell("sleep 9999", { image: "localhost/builds:1" }))],
    next: () => ["s1", "a1"].forEach((host) => coracle(host, "images", "import", shellArchive("localhost/builds:1", host))),
    first: ["image-digests-differ", "DaemonSet/web", /localhost\/builds:1/],
  },
  "image-name": {
    source: "k8sgpt pod: a placeholder was left in the image's name",
    objects: site({ image: "127.0.0.1:5000/web:${TAG}" }),
    first: ["image-unavailable", WEB, /\$\{TAG\}/],
  },
  "pull-secret": {
    source: "k8sgpt daemonset, Popeye 305: the pull secret is in another namespace",
    objects: site({ image: ABSENT_IMAGE }, { imagePullSecrets: [{ name: "regcred" }] }),
    first: ["secret-missing", WEB, /regcred/],
  },
  "non-root": {
    source: "cloudnativedevops/demo 31: runAsNonRoot with an image of root",
    objects: site({ securityContext: { runAsNonRoot: true } }),
    first: ["container-config-invalid", WEB, /runAsNonRoot/],
  },
  "env-secret": {
    source: "Popeye 304: a variable from a Secret that does not exist",
    objects: site(passwordFrom("database", "password")),
    first: ["secret-missing", WEB, /database/],
  },
  "env-key": {
    source: "shieldworks/aegis 293: the Secret lacks the key",
    objects: [secret("database", { password: "a" }), ...site(passwordFrom("database", "passwd"))],
    first: ["key-missing", WEB, /passwd/],
  },
  "env-config": {
    source: "k8sgpt pod: envFrom names a ConfigMap that does not exist",
    objects: site({ envFrom: [{ configMapRef: { name: "settings" } }] }),
    first: ["configmap-missing", WEB, /settings/],
  },
  "volume-config": {
    source: "k8sgpt pod: a volume of a ConfigMap that does not exist",
    objects: site(...mounting({ configMap: { name: "settings" } })),
    first: ["configmap-missing", WEB, /settings/],
  },
  "volume-secret": {
    source: "k8sgpt pod, Popeye 304: a volume of a Secret that does not exist",
    objects: site(...mounting({ secret: { secretName: "signing-keys" } })),
    first: ["secret-missing", WEB, /signing-keys/],
  },
  "volume-key": {
    source: "k8sgpt pod: a volume selects a key that its ConfigMap lacks",
    objects: [configMap("settings", { "app.yml": "" }), ...site(...mounting({ configMap: { name: "settings", items: [{ key: "app.yaml", path: "app.yaml" }] } }))],
    first: ["key-missing", WEB, /app\.yaml/],
  },
  "host-path": {
    source: "k8sgpt pod: the node lacks the directory of a hostPath volume",
    objects: site(...mounting({ hostPath: { path: "/nonexistent/media", type: "Directory" } })),
    first: ["mount-failing", WEB, /\/nonexistent\/media/],
  },
  evicted: {
    source: "k8sgpt pod: a pod is evicted for filling its emptyDir",
    objects: [pod("web", ...mounting({ emptyDir: { sizeLimit: "1Mi" } }, shell("seq 500000 >/data/numbers; sleep 9999")))],
    first: ["pod-evicted", "Pod/web", /1Mi/],
  },
  "pod-failed": {
    source: "Popeye 207: a pod without an owner has failed",
    objects: [pod("web", shell("exit 3"), { restartPolicy: "Never" })],
    first: ["pod-failed", "Pod/web", /\b3\b/],
  },
  "bad-rollout": {
    source: "k8sgpt deployment: an update names a wrong image, while the old pods keep serving",
    objects: site(),
    next(namespace) {
      namespace.wait("deployment/web", "--for=condition=Available");
      namespace.apply(web({ image: ABSENT_IMAGE }));
    },
    first: ["image-unavailable", WEB, /127\.0\.0\.1:5000/],
  },
  "many-replicas": {
    source: "common: twelve broken replicas must not hide a crash loop beside them",
    objects: [...site({ image: ABSENT_IMAGE }, {}, 12), deployment("worker", 1, shell("exit 1"))],
    first: ["image-unavailable", WEB, /127\.0\.0\.1:5000/],
    others: [["crash-loop", "Deployment/worker"]],
  },
  "daemon-crash": {
    source: "k8sgpt daemonset: the program fails on every node",
    objects: [daemonSet(shell("exit 3"))],
    first: ["crash-loop", "DaemonSet/web", /\b3\b/],
  },
};

const scheduling = {
  "large-cpu": {
    source: "k8sgpt pod: a request of 500 cores instead of 500m",
    objects: site({ resources: { requests: { cpu: "500" } } }),
    first: ["unschedulable", WEB, /cpu/i],
  },
  "large-memory": {
    source: "k8sgpt pod: a request beyond the memory of any node",
    objects: site({ resources: { requests: { memory: "512Ti" } } }),
    first: ["unschedulable", WEB, /memory/],
  },
  "no-device": {
    source: "common: a GPU without its device plug-in",
    objects: site({ resources: { limits: { "nvidia.com/gpu": 1 } } }),
    first: ["unschedulable", WEB, /nvidia\.com\/gpu/],
  },
  "node-selector": {
    source: "k8sgpt pod: no node has the selected label",
    objects: site({}, { nodeSelector: { disktype: "ssd" } }),
    first: ["unschedulable", WEB, /disktype/],
  },
  "node-affinity": {
    source: "k8sgpt pod: a required zone that no node is in",
    objects: site({}, { affinity: { nodeAffinity: { requiredDuringSchedulingIgnoredDuringExecution: nodeTerms("topology.kubernetes.io/zone", "eu-west-1a") } } }),
    first: ["unschedulable", WEB, /affinity/i],
  },
  "anti-affinity": {
    source: "common: three replicas that exclude each other, on two nodes",
    objects: site({}, { affinity: { podAntiAffinity: { requiredDuringSchedulingIgnoredDuringExecution: [{ topologyKey: "kubernetes.io/hostname", labelSelector: { matchLabels: { app: "web" } } }] } } }, 3),
    first: ["unschedulable", WEB, /anti-?affinity/i],
  },
  "host-port": {
    source: "k3d-io/k3d 104: more pods with a host port than nodes",
    objects: site({ ports: [{ ...hello.ports[0], hostPort: 9000 }] }, {}, 3),
    first: ["unschedulable", WEB, /port/i],
  },
  "scheduler-name": {
    source: "common: the manifest names a scheduler that is not installed",
    objects: site({}, { schedulerName: "volcano" }),
    first: ["unschedulable", WEB, /volcano/],
  },
};

const admission = {
  "pod-quota": {
    source: "ministryofjustice/cloud-platform 590: the quota is used up",
    objects: [quota({ pods: "0" })],
    next: onceRefused(web()),
    first: ["quota-exceeded", WEB, /quota/i],
  },
  "quota-requests": {
    source: "kubernetes/kubernetes 96634: a quota demands requests that the template lacks",
    objects: [quota({ "requests.memory": "1Gi" })],
    next: onceRefused(web()),
    first: ["pods-refused", WEB, /requests\.memory/],
  },
  "limit-range": {
    source: "common: a limit above the maximum of a LimitRange",
    objects: [object("v1", "LimitRange", "sizes", { spec: { limits: [{ type: "Container", max: { memory: "64Mi" } }] } })],
    next: onceRefused(web({ resources: { limits: { memory: "1Gi" } } })),
    first: ["pods-refused", WEB, /64Mi/],
  },
  "service-account": {
    source: "Popeye 507, jameswynn/helm-charts 14: the chart does not create its ServiceAccount",
    objects: site({}, { serviceAccountName: "homepage" }),
    first: ["service-account-missing", WEB, /homepage/],
  },
  "pod-security": {
    source: "common: the namespace enforces the restricted standard",
    objects: [],
    next(namespace) {
      namespace.kubectl("label", "namespace", namespace.name, "pod-security.kubernetes.io/enforce=restricted");
      return onceRefused(web())(namespace);
    },
    first: ["pods-refused", WEB, /restricted/],
  },
  "priority-class": {
    source: "common: a PriorityClass of another cluster",
    objects: site({}, { priorityClassName: "business-critical" }),
    first: ["pods-refused", WEB, /business-critical/],
  },
  "runtime-class": {
    source: "common: a RuntimeClass that was never created",
    objects: site({}, { runtimeClassName: "kata-qemu" }),
    first: ["pods-refused", WEB, /kata-qemu/],
  },
  "stateful-account": {
    source: "k8sgpt statefulset: no pod is created, and only an event has the reason",
    objects: [headless(), statefulSet({}, { serviceAccountName: "postgres" })],
    first: ["service-account-missing", "StatefulSet/web", /postgres/],
  },
  "job-refused": {
    source: "k8sgpt job: the quota refuses the pod of a Job",
    objects: [quota({ pods: "0" })],
    next: onceRefused(job(shell("true"))),
    first: ["quota-exceeded", "Job/migrate", /quota/i],
  },
  "webhook-service": {
    source: "k8sgpt validating webhook: an add-on was removed, and its webhook was left",
    objects: [webhook("ValidatingWebhookConfiguration", "policy-engine")],
    next: onceRefused(web()),
    first: ["webhook-unavailable", `ValidatingWebhookConfiguration/${NAMESPACE}`, /policy-engine/],
  },
  "webhook-down": {
    source: "k8sgpt mutating webhook: the webhook's Deployment was scaled to zero",
    objects: [deployment("injector", 0, hello), service("injector", "injector"), webhook("MutatingWebhookConfiguration", "injector")],
    next: onceRefused(web()),
    first: ["webhook-unavailable", `MutatingWebhookConfiguration/${NAMESPACE}`, /injector/],
  },
};

const storage = {
  "claim-missing": {
    source: "common: the pod names a claim that does not exist",
    objects: [usingClaim(), webService()],
    first: ["claim-missing", WEB, /\bdata\b/],
  },
  "class-missing": {
    source: "k8sgpt pvc, Popeye 1003: the storage class of a cloud",
    objects: [claim({ storageClassName: "gp2" }), usingClaim(), webService()],
    first: ["storage-class-missing", CLAIM, /gp2/],
  },
  "stateful-class": {
    source: "k8sgpt statefulset: the claim template names a class that does not exist",
    objects: [headless(), statefulSet(mounting()[0], {}, { volumeClaimTemplates: [claim({ storageClassName: "standard" })] })],
    first: ["storage-class-missing", `${CLAIM}-web-0`, /standard/],
  },
  "no-volume": {
    source: "k8sgpt storage: a claim without a class, and no volume for it",
    objects: [claim({ storageClassName: "" }), usingClaim()],
    first: ["claim-pending", CLAIM, /no (persistent ?)?volume/i],
  },
  "no-provisioner": {
    source: "k8sgpt pvc: the driver of the class is not installed",
    objects: [object("storage.k8s.io/v1", "StorageClass", NAMESPACE, { provisioner: "driver.longhorn.io" }), claim({ storageClassName: NAMESPACE }), usingClaim()],
    first: ["claim-pending", CLAIM, /driver\.longhorn\.io/],
  },
  "volume-modes": {
    source: "common: the only volume of the class lacks the claim's access mode",
    objects: [volume({ hostPath: { path: "/nonexistent" } }), claim({ storageClassName: NAMESPACE, accessModes: ["ReadWriteMany"] }), usingClaim()],
    first: ["claim-pending", CLAIM, /offers ReadWriteOnce, not ReadWriteMany/],
  },
  "many-writers": {
    source: "common: ReadWriteMany on local-path",
    objects: [claim({ accessModes: ["ReadWriteMany"] }), usingClaim()],
    first: ["claim-pending", CLAIM, /ReadWrite(Many|Once)/],
  },
  "volume-lost": {
    source: "k8sgpt storage, Popeye 1004: a bound volume was deleted by force",
    objects: [volume({ hostPath: { path: "/nonexistent" } }), claim({ storageClassName: NAMESPACE })],
    next(namespace) {
      namespace.wait("pvc/data", "--for=jsonpath={.status.phase}=Bound");
      namespace.kubectl("delete", "pv", namespace.name, "--wait=false");
      namespace.kubectl("patch", "pv", namespace.name, "--type=merge", "-p", '{"metadata": {"finalizers": null}}');
    },
    first: ["claim-lost", CLAIM, /volume/i],
  },
  "volume-node": {
    source: "common: the volume is on one node, and the pod selects another",
    objects: [volume({ local: { path: "/srv" }, nodeAffinity: { required: nodeTerms("kubernetes.io/hostname", "a1") } }), claim({ storageClassName: NAMESPACE }), usingClaim(onNode("s1"))],
    first: ["unschedulable", WEB, /volume/i],
  },
};

const jobsAndAutoscalers = {
  "job-failed": {
    source: "k8sgpt job: every attempt fails",
    objects: [job(shell("exit 3"), { backoffLimit: 1 })],
    first: ["job-failed", "Job/migrate", /\b3\b/],
  },
  "job-deadline": {
    source: "k8sgpt job: the Job outlasts activeDeadlineSeconds",
    objects: [job(shell("sleep 9999"), { activeDeadlineSeconds: 5 })],
    first: ["job-failed", "Job/migrate", /deadline/i],
  },
  "cron-fails": {
    source: "common: a backup fails at every run",
    objects: [cronJob(shell("echo access denied; exit 3"))],
    first: ["cronjob-failing", "CronJob/backup", /\b3\b/],
  },
  "cron-image": {
    source: "kubernetes/kubernetes 76570: a run that cannot pull its image never ends",
    objects: [cronJob({ name: "main", image: ABSENT_IMAGE }, { concurrencyPolicy: "Forbid" })],
    first: ["image-unavailable", "CronJob/backup", /127\.0\.0\.1:5000/],
  },
  "cron-deadline": {
    source: "kubernetes/kubernetes 86647: no run can start within its deadline",
    objects: [cronJob(shell("true"), { startingDeadlineSeconds: 0 })],
    first: ["cronjob-not-running", "CronJob/backup", /startingDeadlineSeconds is 0/],
  },
  "hpa-two": {
    source: "common: two autoscalers for one Deployment",
    objects: [web(), object("autoscaling/v2", "HorizontalPodAutoscaler", "cpu", { spec: autoscaler().spec }), autoscaler()],
    first: ["autoscaler-conflict", AUTOSCALER, /delete/],
  },
  "hpa-requests": {
    source: "k8sgpt hpa, kubernetes/kubernetes 79365: utilization of a container without a request",
    objects: [web(), autoscaler()],
    first: ["autoscaler-metric-missing", AUTOSCALER, /request/],
  },
  "hpa-target": {
    source: "k8sgpt hpa, Popeye 600: the Deployment was renamed",
    objects: [web(), autoscaler("frontend")],
    first: ["autoscaler-target-missing", AUTOSCALER, /frontend/],
  },
  "hpa-external": {
    source: "kedacore/keda 3851: nothing provides the external metric",
    objects: [web(), autoscaler("web", { type: "External", external: { metric: { name: "queue_length" }, target: { type: "Value", value: "10" } } })],
    first: ["autoscaler-metric-missing", AUTOSCALER, /queue_length/],
  },
};

const services = {
  selector: {
    source: "k8sgpt service, Popeye 1100: a misspelled selector",
    objects: [web(), service("web", "wbe"), webIngress()],
    first: ["selector-mismatch", "Service/web", /app=wbe/],
  },
  "target-port": {
    source: "Popeye 1106: the Service targets port 80, and the pod declares and uses 8080",
    objects: [web(), webService(80), webIngress()],
    first: ["target-port-mismatch", "Service/web", /8080/],
  },
  "undeclared-port": {
    source: "common: a wrong targetPort, and the pod declares no ports",
    objects: [web({ ports: [] }), webService(3000), webIngress()],
    first: ["target-port-mismatch", "Service/web", /3000/],
  },
  "port-name": {
    source: "Popeye 1106: no container has a port of that name",
    objects: [web(), webService("www"), webIngress()],
    first: ["target-port-mismatch", "Service/web", /www/],
  },
  loopback: {
    source: "common: the program listens only on 127.0.0.1",
    objects: site(httpd("127.0.0.1:8080")),
    first: ["target-port-mismatch", "Service/web", /127\.0\.0\.1|localhost|loopback/],
  },
  "balancer-port": {
    source: "k3s-io/k3s 1107: a second load balancer on a port that is taken",
    objects: [web(), balancer("first")],
    next(namespace) {
      namespace.wait("service/first", "--for=jsonpath={.status.loadBalancer.ingress}");
      namespace.apply(balancer("second"));
    },
    first: ["load-balancer-pending", "Service/second", /9001/],
  },
  "policy-blocks": {
    source: "common: a policy that denies everything also shuts out the ingress proxy",
    objects: [...site(), policy("default-deny")],
    first: ["traffic-denied", "NetworkPolicy/default-deny", /ingress/i],
  },
};

const behind = (...routes) => [web(), webService(), ...routes];
const FAILING_PAGE = String.raw`#!/bin/sh\necho x >/data/visits || echo HTTP/1.0 500 Internal Server Error\necho\n`;
const FAILING_SITE = `busybox mkdir -p /www/cgi-bin; cd /www/cgi-bin; printf '${FAILING_PAGE}' >index.cgi; busybox chmod +x *; exec busybox httpd -f -h /www -p 8080`;

const routes = {
  "failing-requests": {
    source: "common: the pod is ready, but cannot write its data, so each request gets 500",
    objects: [web(shell(FAILING_SITE)), webService(), gateway("coracle"), httpRoute({ name: "edge" }, "web"), visitor(["/"])],
    first: ["requests-failing", WEB, /responds with 500; its log has: .*\/data\/visits/],
  },
  "failing-page": {
    source: "common: a crawler keeps requesting one broken page, which shows nothing about the others",
    objects: [web(shell(FAILING_SITE)), webService(), webIngress(), visitor(["/cgi-bin/index.cgi"])],
    advice: ["requests-failing", WEB, /they may all be for one broken page/],
  },
  "ingress-service": {
    source: "k8sgpt ingress: the backend does not exist",
    objects: behind(webIngress(["web-svc", 80])),
    first: ["service-missing", "Ingress/web", /web-svc/],
  },
  "ingress-port": {
    source: "common: the Ingress names the container's port instead of the Service's",
    objects: behind(webIngress(["web", 8080])),
    first: ["service-port-missing", "Ingress/web", /8080/],
  },
  "ingress-class": {
    source: "k8sgpt ingress: a misspelled class",
    objects: behind(withSpec(webIngress(), { ingressClassName: "ngnix" })),
    first: ["ingress-class-missing", "Ingress/web", /ngnix/],
  },
  "auth-secret": {
    source: "traefik/traefik 6098: the Secret with the users is missing",
    objects: behind(basicAuth("staff")),
    first: ["secret-missing", "Ingress/web", /staff/],
  },
  "tls-secret": {
    source: "k8sgpt ingress: the Secret with the certificate is missing",
    objects: behind(withTls("shop-cert")),
    first: ["self-signed-certificate", "Ingress/web", /shop-cert/],
  },
  "tls-invalid": {
    source: "common: the certificate was encoded in base64 twice",
    objects: behind(secret("shop-cert", { "tls.crt": "LS0tLS1CRUdJTg==", "tls.key": "LS0tLS1CRUdJTg==" }, "kubernetes.io/tls"), withTls("shop-cert")),
    first: ["invalid-certificate", "Ingress/web", /shop-cert/],
  },
  middleware: {
    source: "traefik/traefik 9703: the annotation names a Middleware that does not exist",
    objects: behind(annotated(webIngress(), { "traefik.ingress.kubernetes.io/router.middlewares": `${NAMESPACE}-strip@kubernetescrd` })),
    first: ["route-closed", "Ingress/web", /strip/],
  },
  "traefik-service": {
    source: "common: the backend of an IngressRoute does not exist",
    objects: behind(object("traefik.io/v1alpha1", "IngressRoute", "web", { spec: { routes: [{ kind: "Rule", match: `Host(\`${HOST}\`)`, services: [{ name: "whoami", port: 80 }] }] } })),
    first: ["service-missing", "IngressRoute/web", /whoami/],
  },
  "gateway-class": {
    source: "k8sgpt gateway: the class does not exist",
    objects: behind(gateway("istio"), httpRoute({ name: "edge" }, "web")),
    first: ["gateway-class-missing", "Gateway/edge", /istio/],
  },
  "gateway-missing": {
    source: "k8sgpt httproute: the parent does not exist",
    objects: behind(httpRoute({ name: "public" }, "web")),
    first: ["gateway-missing", "HTTPRoute/web", /public/],
  },
  "route-backend": {
    source: "k8sgpt httproute: the backend does not exist",
    objects: behind(gateway("coracle"), httpRoute({ name: "edge" }, "web-svc")),
    first: ["service-missing", "HTTPRoute/web", /web-svc/],
  },
  "route-host": {
    source: "common: no listener of the Gateway has the route's host name",
    objects: behind(gateway("coracle"), httpRoute({ name: "edge" }, "web", `www.${HOST}`)),
    first: ["no-matching-listener-hostname", "HTTPRoute/web", /host ?name/i],
  },
};

const risks = {
  "budget-blocks": {
    source: "k8sgpt pdb, Popeye 901: the budget allows no eviction, so no drain can finish",
    objects: [web(), budget("web", 1)],
    advice: ["disruption-budget-blocks", "PodDisruptionBudget/web", /drain|evict/],
  },
  "budget-selector": {
    source: "Popeye 900: the budget selects no pod",
    objects: [web(), budget("wbe", 1)],
    advice: ["selects-no-pod", "PodDisruptionBudget/web", /app=wbe/],
  },
  "policy-selector": {
    source: "k8sgpt netpol, Popeye 1200: the policy selects no pod, so it protects nothing",
    objects: [web(), policy("web", { podSelector: { matchLabels: { app: "wbe" } } })],
    advice: ["selects-no-pod", "NetworkPolicy/web", /app=wbe/],
  },
  "paused-update": {
    source: "common: a Deployment was left paused, so its update does not arrive",
    objects: [web()],
    next(namespace) {
      namespace.wait("deployment/web", "--for=condition=Available");
      namespace.apply(withSpec(web({ env: [{ name: "VERSION", value: "2" }] }), { paused: true }));
    },
    advice: ["rollout-paused", WEB, /resume/],
  },
  "stateful-service": {
    source: "k8sgpt statefulset: without its Service, the pods have no DNS names",
    objects: [statefulSet({}, {}, { serviceName: "peers" })],
    advice: ["service-missing", "StatefulSet/web", /peers/],
  },
};

/** They are reported only after minutes. */
const deletions = {
  "namespace-stuck": {
    source: "Popeye 800, kubernetes/kubernetes 60807: the controller of a finalizer was removed first",
    objects: [held(configMap("state"))],
    next: (namespace) => namespace.kubectl("delete", "namespace", namespace.name, "--wait=false"),
    first: ["deletion-stuck", `Namespace/${NAMESPACE}`, /example\.com\/cleanup/],
  },
  "pod-finalizer": {
    source: "Popeye 200: a finalizer holds a deleted pod",
    objects: [held(pod("web", hello))],
    next: (namespace) => namespace.kubectl("delete", "pod/web", "--wait=false"),
    first: ["deletion-stuck", "Pod/web", /example\.com\/cleanup/],
  },
  "claim-deleted": {
    source: "common: a deleted claim stays while a pod uses it",
    objects: [claim(), usingClaim()],
    next(namespace) {
      namespace.wait("deployment/web", "--for=condition=Available");
      namespace.kubectl("delete", "pvc/data", "--wait=false");
    },
    first: ["deletion-stuck", CLAIM, /\bweb\b/],
  },
};

/** They change what the other situations report. */
const disturbances = {
  taint: {
    source: "Popeye 700: the only node that fits has a taint",
    objects: [],
    disturb(namespace) {
      namespace.kubectl("taint", "node", "a1", "dedicated=gpu:NoSchedule");
      namespace.apply(...site({}, onNode("a1")));
    },
    restore: (namespace) => namespace.kubectl("taint", "node", "a1", "dedicated-"),
    first: ["unschedulable", WEB, /dedicated/],
  },
  cordon: {
    source: "Popeye 711: the only node that fits is still cordoned",
    objects: [],
    disturb(namespace) {
      namespace.kubectl("cordon", "a1");
      namespace.apply(...site({}, onNode("a1")));
    },
    restore: (namespace) => namespace.kubectl("uncordon", "a1"),
    first: ["node-cordoned", "Node/a1", /uncordon a1/],
  },
  "api-service": {
    source: "kubernetes/kubernetes 72244: an adapter was removed, and its APIService was left",
    objects: [],
    disturb(namespace) {
      const spec = { group: "adapter.example.com", version: "v1", groupPriorityMinimum: 100, versionPriority: 100, service: { namespace: NAMESPACE, name: "metrics-adapter" } };
      namespace.apply(object("apiregistration.k8s.io/v1", "APIService", "v1.adapter.example.com", { spec }));
    },
    restore: (namespace) => namespace.kubectl("delete", "apiservice", "v1.adapter.example.com"),
    first: ["api-service-unavailable", "APIService/v1.adapter.example.com", /metrics-adapter/],
  },
  "dead-node": {
    source: "k8sgpt node, Popeye 702: a node with twelve pods of three applications stops responding",
    objects: [...site({}, onNode("a1"), 4), ...["api", "worker"].flatMap((name) => [deployment(name, 4, hello, onNode("a1")), service(name, name)])],
    disturb: killAgent,
    first: ["node-unreachable", "Node/a1", /a1/],
    unchecked: ["the evidence of a1"],
  },
  "dead-node-volume": {
    source: "common: the replacement of a pod cannot start, because its local volume is on the dead node",
    objects: [claim(), usingClaim(onNode("a1"))],
    next(namespace) {
      namespace.wait("pvc/data", "--for=jsonpath={.status.phase}=Bound");
      namespace.apply(usingClaim());
      namespace.kubectl("rollout", "status", "deployment/web", "--timeout=180s");
    },
    disturb(namespace) {
      killAgent(namespace);
      namespace.wait("node/a1", "--for=condition=Ready=Unknown");
      namespace.kubectl("delete", "pods", "--all", "--force");
    },
    first: ["node-unreachable", "Node/a1", /a1/],
    unchecked: ["the evidence of a1"],
  },
};

module.exports = { broken: { ...containers, ...scheduling, ...admission, ...storage, ...jobsAndAutoscalers, ...services, ...routes, ...risks }, deletions, disturbances };
