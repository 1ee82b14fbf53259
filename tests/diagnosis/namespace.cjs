// The namespace of one situation.

const assert = require("node:assert/strict");
const { eventually } = require("../dashboard/browser.cjs");
const { apply, kubectl } = require("../dashboard/cluster.cjs");
const { NAMESPACE } = require("./objects.cjs");

const STEP_SECONDS = 180;
const POLL_INTERVAL = 2000;

const until = (deadline, assertion) => eventually(assertion, deadline, POLL_INTERVAL);

class Namespace {
  constructor(name) {
    this.name = name;
  }

  expand(text) {
    return text.replaceAll(NAMESPACE, this.name);
  }

  kubectl(...args) {
    return kubectl("-n", this.name, ...args);
  }

  wait(...args) {
    this.kubectl("wait", `--timeout=${STEP_SECONDS}s`, ...args);
  }

  apply(...objects) {
    apply(this.name, ...JSON.parse(this.expand(JSON.stringify(objects))));
  }

  /** Waits until admission refuses a pod. */
  refuses(pod) {
    const create = () => this.kubectl("run", pod.metadata.name, "--image=unused", "--dry-run=server", `--overrides=${JSON.stringify(pod)}`);
    return until(Date.now() + STEP_SECONDS * 1000, () => assert.throws(create, /is forbidden|failed calling webhook/));
  }
}

module.exports = { Namespace, until };
