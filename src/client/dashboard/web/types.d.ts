// The shapes that all modules share. The content of `spec` and `status` depends on the kind, and custom resources have no fixed one.

type Json = any;
type Labels = Record<string, string>;
type Tone = "good" | "warn" | "bad" | "idle";
type Child = Node | string | number | null | undefined | false | Child[];

interface Owner {
  apiVersion: string;
  kind: string;
  name: string;
  uid: string;
  controller?: boolean;
}

interface Metadata {
  name: string;
  namespace?: string;
  uid: string;
  resourceVersion: string;
  creationTimestamp: string;
  deletionTimestamp?: string;
  labels?: Labels;
  annotations?: Labels;
  ownerReferences?: Owner[];
  finalizers?: string[];
  [other: string]: Json;
}

/** An object of the API, or a row of a Table, which has `cells` and `metadata` only. */
interface Item {
  metadata: Metadata;
  [other: string]: Json;
}

interface Column {
  name: string;
  type: string;
  format?: string;
  priority?: number;
}

/** One resource of discovery, in its preferred version. */
interface Kind {
  /** `plural.group`, as in URLs. */
  id: string;
  group: string;
  apiVersion: string;
  plural: string;
  kind: string;
  title: string;
  namespaced: boolean;
  verbs: string[];
  shortNames: string[];
  subresources: string[];
}

/** What an object reports about itself. */
interface State {
  tone: Tone;
  /** One or two words. */
  text: string;
}

/** What the annotations of a claim report about its backups. */
interface Backup {
  /** The claim has opted out. */
  isOff: boolean;
  /** Of the newest consistent backup. */
  time?: string;
  /** The outcome of the latest attempt in one word, if it needs attention. */
  problem?: string;
}

/** An object, which need not exist. */
interface Reference {
  apiVersion: string;
  kind: string;
  namespace?: string;
  name: string;
}

/** As in `src/base/common/finding.rs`. */
interface Finding {
  code?: string;
  severity?: "critical" | "warning" | "advice";
  object?: Reference;
  related?: Reference;
  what: string;
  remedy: string;
  command?: string;
  affected?: Reference[];
}

interface Unchecked {
  subject: string;
  reason: string;
  /** The only objects that it concerns; all if there are none. */
  objects?: Reference[];
}

interface FindingReport {
  /** Root causes first, advice last. */
  findings: Finding[];
  /** Workloads that are not ready yet and have no finding. */
  pending: Reference[];
  unchecked: Unchecked[];
  /** The Services that have had requests through the ingress proxy; missing if that is not known. */
  traffic?: (Totals & { service: Reference })[];
}

/** Requests through the ingress proxy, and those with a server error. */
interface Totals {
  requests: number;
  errors: number;
}

/** As in `src/base/common/history.rs`. A field that is zero is left out. */
interface Figures {
  microcores?: number;
  memoryKib?: number;
  usedKib?: number;
  capacityKib?: number;
  requests?: number;
  errors?: number;
  restarts?: number;
}

/** The history of a cluster. */
interface Day {
  /** By namespace, by `KIND/NAME`, and by the number of periods before now. */
  series: Record<string, Record<string, Record<string, Figures>>>;
  isTruncated: boolean;
  missingNodes: number;
}

/** Columns of a list that are measured, and so change while their rows do not. */
interface Gauges {
  /** Replaced by each measurement. The columns appear with the first. */
  measured: unknown;
  fields: { name: string; value(row: Item): number; text(row: Item): string; tone?(row: Item): Tone | undefined; width: number }[];
}

/** What a view gets; the signal aborts when the user leaves it. */
interface Visit {
  parameters: URLSearchParams;
  /** Empty for all namespaces. */
  namespace: string;
  signal: AbortSignal;
}

/** What a tab of an object's page gets. */
interface Subject extends Visit {
  kind: Kind;
  object: Item;
  /** Calls the listener now and after each change of `object`. */
  observe(listener: () => void): void;
}
