"""Three nodes with default settings, their load balancer and their workers, and the faults that hit them."""

import contextlib
import dataclasses
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from harness import wire
from harness.cluster import Cluster, Node, free_address, kill, until
from network import Network

HERE = Path(__file__).resolve().parent
BALANCER_TEMPLATE = HERE.parents[2] / "node/cli/src/init/haproxy.cfg.in"
BALANCER = "balancer"

SDKS = ("Rust", "Python")
# The SDK of each task queue. Queues share no worker, so a round can hit one worker of each.
QUEUES = {f"{sdk.lower()}-{letter}": sdk for sdk in SDKS for letter in "ab"}
WORKERS_PER_QUEUE = 2

CALL_SECONDS = 2


@dataclasses.dataclass
class Worker:
    cluster: Cluster
    name: str
    queue: str
    command: list[str | Path]
    process: subprocess.Popen[bytes] = dataclasses.field(init=False)

    def start(self) -> None:
        self.process = self.cluster.spawn(self.name, *self.command)


type Host = Node | Worker


class Deployment(Cluster):
    """On exit the logs of all processes are copied to the directory `logs`."""

    def __init__(self, server: Path, generator: Path, logs: Path) -> None:
        super().__init__(server)
        self.generator, self.logs = generator, logs
        self.network = Network()
        self.workers: list[Worker] = []
        # The benchmark's own calls bypass the proxies, and avoid a node that has a fault.
        self.healthy = self.nodes[0]
        self.connections = {it: self.enter_context(contextlib.closing(wire.Connection([it.api]))) for it in self.nodes}
        self.callback(self.keep_logs)

    def start(self, settings: list[str]) -> None:
        for node in self.nodes:
            peers = ",".join(f"{{id={it.id},peer='{self.peer_address(node, it)}',api='{it.api}'}}" for it in self.nodes)
            node.settings = [*node.listen_settings(), f"node_id={node.id}", f"peers=[{peers}]", "bootstrap_expect=3"]
            node.settings += settings
            node.start()
        for node in self.nodes:
            node.until_ready()

        balancer = self.start_balancer()
        for queue, sdk in QUEUES.items():
            if sdk == "Python":
                self.retry_activities_of_dead_workers(queue)
            for number in range(1, WORKERS_PER_QUEUE + 1):
                name = f"worker-{queue}{number}"
                self.workers.append(Worker(self, name, queue, self.worker_command(name, queue, balancer)))
                self.workers[-1].start()
        for worker in self.workers:
            self.until_polling(worker)

    def peer_address(self, source: Node, target: Node) -> str:
        return target.peer if source is target else self.network.route(source.name, target.name, target.peer)

    def start_balancer(self) -> str:
        """Runs the API's part of the configuration that `everlog init` writes, without TLS. Returns its address."""
        address = free_address()
        template = BALANCER_TEMPLATE.read_text()
        config = re.sub(r".*check-ssl.*\n", "", template[template.index("\ndefaults") : template.index("listen ui")])
        config = config.replace("@bind@:7233", address)
        for node in self.nodes:
            api, metrics = (self.network.route(BALANCER, node.name, it) for it in (node.api, node.metrics))
            config = config.replace(f"@host{node.id}@:7233", f"{api} port {metrics.split(':')[1]}")
        (self.directory / "haproxy.cfg").write_text(config)

        process = self.spawn(BALANCER, "haproxy", "-db", "-f", "haproxy.cfg")
        self.until_ready(BALANCER, process, lambda: wire.is_ready(address))
        return address

    def retry_activities_of_dead_workers(self, queue: str) -> None:
        setting = ("matching.retryActivitiesOfDeadWorkers", "true", "--namespace=default", f"--task-queue={queue}")
        self.everlog("config", "set", *setting)

    def worker_command(self, name: str, queue: str, balancer: str) -> list[str | Path]:
        if QUEUES[queue] == "Python":
            return [sys.executable, HERE / "worker.py", self.network.route(name, BALANCER, balancer), queue]
        addresses = ",".join(self.network.route(name, it.name, it.api) for it in self.nodes)
        return [self.generator, "--scenario=squares", f"--address={addresses}", f"--queue={queue}"]

    def inject(self, kind: str, victims: list[Host]) -> None:
        self.healthy = next(it for it in self.nodes if it not in victims)
        names, nodes = {it.name for it in victims}, {it.name for it in self.nodes}
        match kind:
            case "kill":
                for victim in victims:
                    kill(victim.process)
            case "freeze":
                for victim in victims:
                    victim.process.send_signal(signal.SIGSTOP)
            case "cut off":
                self.network.is_cut = lambda link: bool(link & names)
            case "partition":
                self.network.is_cut = lambda link: bool(link & names) and link <= nodes
            case _:
                raise ValueError(f"{kind} is no kind of fault")

    def heal(self, kind: str, victims: list[Host]) -> None:
        """Ends the fault, and waits until its victims serve again."""
        self.network.heal()
        for victim in victims:
            if kind == "kill":
                victim.start()
            elif kind == "freeze":
                victim.process.send_signal(signal.SIGCONT)
        for node in self.nodes:
            node.until_ready()
        for worker in self.workers:
            if worker in victims:
                self.until_polling(worker)

    def until_polling(self, worker: Worker) -> None:
        def is_polling() -> bool:
            pollers = (
                poller
                for kind in ("TASK_QUEUE_TYPE_WORKFLOW", "TASK_QUEUE_TYPE_ACTIVITY")
                for poller in self.call(
                    "DescribeTaskQueue", task_queue={"name": worker.queue}, task_queue_type=kind
                ).pollers
            )
            # The default identities of both SDKs begin with the process id.
            return any(it.identity.startswith(f"{worker.process.pid}@") for it in pollers)

        self.until_ready(worker.name, worker.process, is_polling)

    def try_call(self, method: str, **fields: object) -> Any:
        """The response, or None after an error that an SDK would retry."""
        request = wire.METHODS.request(method, {"namespace": "default", **fields})
        connection = self.connections[self.healthy]
        try:
            return wire.finish(connection.start(method, request, timeout=CALL_SECONDS, metadata=wire.SDK_METADATA))
        except wire.Failure as failure:
            if failure.code not in ("Unavailable", "DeadlineExceeded", "ResourceExhausted", "Cancelled"):
                raise
            return None

    def call(self, method: str, **fields: object) -> Any:
        response = None

        def is_answered() -> bool:
            nonlocal response
            response = self.try_call(method, **fields)
            return response is not None

        until(is_answered, True, f"a response to {method}")
        return response

    def keep_logs(self) -> None:
        self.logs.mkdir(parents=True, exist_ok=True)
        for log in self.directory.glob("*.log"):
            shutil.copy(log, self.logs)
