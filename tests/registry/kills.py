"""Kills of servers and agents during pushes and pulls.

Each round starts two pushes and some pods, and kills one process while they run. Until the process is back, the other servers must
deliver what was acknowledged. An observer meanwhile pulls whatever the tags point to.
"""

import json
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass

import blobs
from cluster import DOMAIN, hosts, skopeo_push
from harness import MIB, assert_equal, setting
from hosts import POLL_INTERVAL, Unavailable, attempt, eventually
from images import Image, digest_of

NAMESPACE = "kills"
BASE = f"/coracle/images/v2/{NAMESPACE}"
AGENTS = ["a1", "a2"]
PORTS = {"s1": 5001, "s2": 5002, "s3": 5003}
IMAGE_SIZE = 8 * MIB


@dataclass
class Push:
    repository: str
    tag: str
    image: Image
    acknowledged: bool = False
    attempts: int = 0

    @property
    def name(self):
        return f"{self.repository}:{self.tag}"


class Trial:
    def __init__(self, cluster, work, seed):
        self.cluster = cluster
        self.work = work
        self.random = random.Random(seed)
        self.pushes = []
        self.ended = threading.Event()
        self.observations = 0
        self.kills_during_push = 0

    def push(self, push, server, with_skopeo):
        """Repeats the push as a user would, through the same server."""
        if with_skopeo:
            command = skopeo_push(push.image, f"localhost:{PORTS[server]}/{push.name}")
        else:
            command = self.cluster.push_command(NAMESPACE, push.image, push.name, server)

        def once():
            assert not self.ended.is_set(), "the trial has ended"
            push.attempts += 1
            result = attempt(*command)
            if result.returncode:
                raise Unavailable(result.stderr)
            return True

        eventually(f"the push of {push.name} through {server}", once)
        push.acknowledged = True
        push.image.remove_files()

    def pull(self, server, repository, tag):
        """Fails unless the tag is absent or complete, and at least as new as its last acknowledged push."""
        history = [push for push in self.pushes if (push.repository, push.tag) == (repository, tag)]
        oldest = max((index for index, push in enumerate(history) if push.acknowledged), default=None)
        status, manifest = self.cluster.request(server, "GET", f"{BASE}/{repository}/manifests/{tag}")
        if status == 404 and oldest is None:
            return True
        assert_equal(status, 200, f"the status of {repository}:{tag} on {server}")
        # A push may have begun during the request.
        history = [push for push in self.pushes if (push.repository, push.tag) == (repository, tag)]
        allowed = [push.image.digest for push in history[oldest:]]
        assert digest_of(manifest) in allowed, f"{server} has {digest_of(manifest)} for {repository}:{tag}, not one of {allowed}"
        content = json.loads(manifest)
        for blob in [content["config"], *content["layers"]]:
            status, data = self.cluster.request(server, "GET", f"{BASE}/{repository}/blobs/{blob['digest']}")
            assert_equal(status, 200, f"the status of {blob['digest']} of {repository}:{tag} on {server}")
            assert_equal(digest_of(data), blob["digest"], f"a blob of {repository}:{tag} on {server}")
        return True

    def assert_pullable(self, server, pushes):
        for push in pushes:
            eventually(f"{server} delivers {push.name}", lambda push=push: self.pull(server, push.repository, push.tag))

    def observe(self):
        while not self.ended.wait(POLL_INTERVAL):
            push = random.choice(self.pushes[-2:])
            try:
                self.pull(random.choice(self.cluster.servers), push.repository, push.tag)
            except Unavailable:
                continue
            self.observations += 1

    def start_pushes(self, pool, number, servers):
        """One push makes a new tag, and the other moves a tag. The two clients take turns."""
        images = [Image(self.work / f"{number}-{index}", IMAGE_SIZE, layers=2) for index in range(2)]
        pushes = [Push("app", f"v{number}", images[0]), Push("team/moving", "latest", images[1])]
        self.pushes += pushes
        return [pool.submit(self.push, push, servers[index], (number + index) % 2 == 1) for index, push in enumerate(pushes)]

    def start_pods(self, number, victim):
        """Returns the expected output of each pod. The victim and another node pull images that they have not seen."""
        new, moving = self.pushes[-2:]
        other = self.random.choice(self.cluster.servers + AGENTS)
        pods = {
            f"by-tag-{number}": (new.name, victim, new.image),
            f"by-digest-{number}": (f"{moving.repository}@{moving.image.digest}", other, moving.image),
        }
        for pod, (name, node, _) in pods.items():
            self.cluster.start_pod(NAMESPACE, pod, f"{DOMAIN}/{NAMESPACE}/{name}", node)
        return {pod: image.output for pod, (_, _, image) in pods.items()}

    def kill_and_restart(self, victim):
        self.cluster.hosts("kill", victim)
        self.kills_during_push += any(not push.acknowledged for push in self.pushes[-2:])
        # The newest pushes have had the least time to reach a third server.
        acknowledged = [push for push in self.pushes[-4:] if push.acknowledged]
        for server in self.cluster.servers:
            if server != victim:
                self.assert_pullable(server, acknowledged)
        self.cluster.hosts("start", victim)
        if victim in self.cluster.servers:
            self.cluster.hosts("ready", victim)

    def round(self, pool, number, push_seconds):
        victim = self.random.choice(self.cluster.servers * 2 + AGENTS)
        servers = self.random.choices(self.cluster.servers, k=2)
        if victim in self.cluster.servers:
            servers[self.random.randrange(2)] = victim
        delay = self.random.uniform(0, push_seconds)
        outputs = self.start_pods(number, victim)
        running = self.start_pushes(pool, number, servers)
        print(f"[{number}] killing {victim} after {delay:.2f} s; the pushes go through {' and '.join(servers)}")
        time.sleep(delay)
        self.kill_and_restart(victim)
        for push in running:
            push.result()
        for pod, output in outputs.items():
            assert_equal(self.cluster.pod_output(NAMESPACE, pod), output, f"the output of {pod}")
            self.cluster.request_any("DELETE", f"/api/v1/namespaces/{NAMESPACE}/pods/{pod}")

    def run(self, count):
        with ThreadPoolExecutor(3) as pool:
            undisturbed = self.start_pushes(pool, 0, self.cluster.servers)
            begin = time.monotonic()
            for push in undisturbed:
                push.result()
            push_seconds = time.monotonic() - begin
            observer = pool.submit(self.observe)
            try:
                for number in range(1, count + 1):
                    self.round(pool, number, push_seconds)
                    if observer.done():
                        break
            finally:
                self.ended.set()
            observer.result()

    def check_end(self):
        newest = {push.name: push for push in self.pushes}.values()
        # Before any pull, which could make a server fetch what it lacks.
        for server in self.cluster.servers:
            blobs.await_copies(self.cluster, server, set().union(*(push.image.digests for push in newest)))
            blobs.assert_intact(self.cluster, server)
        for index, server in enumerate(self.cluster.servers):
            self.assert_pullable(server, list(newest)[index::3])


def kills(work):
    count = setting("KILLS", 50)
    seed = setting("SEED", random.randrange(1, 1 << 32))
    print(f"SEED={seed}")
    with hosts(work / "cluster", len(PORTS), len(AGENTS)) as cluster, ExitStack() as registries:
        cluster.create_namespace(NAMESPACE)
        for server, port in PORTS.items():
            registries.enter_context(cluster.serve(NAMESPACE, server=server, port=port))
        trial = Trial(cluster, work, seed)
        trial.run(count)
        trial.check_end()
    repeated = sum(push.attempts > 1 for push in trial.pushes)
    print(
        f"| SEED={seed}: {count} kills, {trial.kills_during_push} of them during a push; {len(trial.pushes)} pushes, "
        f"{repeated} of them repeated; {trial.observations} observations of tags |"
    )
    assert trial.kills_during_push >= count // 3, "too few kills have hit a push"
    assert trial.observations > 0, "the observer has seen nothing"
