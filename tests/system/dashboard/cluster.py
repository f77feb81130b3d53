"""A cluster of real nodes with dashboards, its vendor, and engines. It uses only the programs."""

import datetime
import json
import os
import pathlib
import random
import signal
import socket
import subprocess
import threading
import time

ROOT = pathlib.Path(__file__).resolve().parents[3]
PROGRAMS = ROOT / "target" / "debug"
SITES = ["east", "west", "central"]
PORTS = {"engines": 27400, "admin": 27401, "peers": 27402, "http": 27403, "dashboard": 27404}
CLIENTS = "viewer=viewer,operator=operator,engine=ivr-1,engine=ivr-2"
# The longest wait for anything. A busy machine may need several elections.
PATIENCE_S = 60
TIMINGS = """
[timings]
lease_ms = 4000
heartbeat_ms = 300
checkout_ttl_ms = 10000
margin_ms = 100
election_max_ms = 800
"""


def until(what, condition):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + PATIENCE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"not within {PATIENCE_S} s: {what}"
        time.sleep(0.1)
    return result


def run(program, *arguments, check=True, **options):
    command = [PROGRAMS / program, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0 or not check, f"{command}: {done.stderr}"
    return done


def license_sets(end="2099-12-31"):
    terms = f'starts = "2020-01-01"\ncontract_end = "{end}"\nmaintenance_until = "2099-12-31"'
    return f"""
[[sets]]
name = "production"
kind = "production"
{terms}
features = [
    {{ feature = "asr.tier1", units = 100 }},
    {{ feature = "asr.tier2", units = 6 }},
    {{ feature = "tts.emma", units = 40 }},
]

[[sets]]
name = "backup"
kind = "backup"
covers = ["any"]
{terms}
features = [{{ feature = "asr.tier2", units = 4 }}]
"""


def in_days(days):
    return datetime.datetime.now(datetime.UTC).date() + datetime.timedelta(days=days)


class Node:
    def __init__(self, cluster, number, folder, host):
        self.cluster, self.id, self.folder, self.host = cluster, number, folder, host
        self.site = SITES[number - 1]
        self.name = f"{self.site}-1"
        self.process = None
        self.filter = None
        self.program = PROGRAMS / "leasehold"
        # Firewall rules can tell the packets of a process by its group.
        self.group = 60000 + number

    def address(self, listener):
        return f"{self.host}:{PORTS[listener]}"

    def configure(self, dashboard="plain", keys=""):
        """`dashboard` is `plain`, `tls`, or None for a node without one. It gets `keys`."""
        files = self.cluster.certificates
        text = f'[node]\nid = {self.id}\nname = "{self.name}"\nsite = "{self.site}"\n'
        text += 'data_dir = "data"\n'
        for listener in (it for it in PORTS if it != "dashboard" or dashboard):
            text += f'[{listener}]\nlisten = "{self.address(listener)}"\n'
            if listener == "dashboard":
                text += keys
            if listener == "http" or (listener == "dashboard" and dashboard == "plain"):
                text += 'plain_text = "on loopback only"\n'
            else:
                text += f'[{listener}.tls]\nca = "{files}/ca.pem"\nrevoked = "{files}/revoked"\n'
                text += f'certificate = "{files}/{self.name}.pem"\n'
                text += f'key = "{files}/{self.name}-key.pem"\n'
        self.folder.mkdir(exist_ok=True)
        (self.folder / "node.toml").write_text(text + TIMINGS)

    def start(self, *flags, environment=None):
        self.power_on()
        command = [self.program, "serve", "--config", self.folder / "node.toml", *flags]
        with (self.folder / "log.txt").open("a") as log:
            self.process = subprocess.Popen(
                command,
                stderr=log,
                env=os.environ | (environment or {}),
                group=self.group if os.geteuid() == 0 else None,
            )
        self.cluster.processes.append(self.process)

    def stop(self, how=signal.SIGTERM):
        self.process.send_signal(how)
        self.process.wait(PATIENCE_S)

    def kill(self):
        if os.environ.get("LEASEHOLD_TEST_SILENT_KILLS") and not self.filter:
            self.power_off()
        self.stop(signal.SIGKILL)

    def power_off(self) -> None:
        """Drops all packets to and from the node's ports, until it is started again."""
        interfaces = [name for _, name in socket.if_nameindex()]
        assert interfaces == ["lo"], "this needs a network of its own: use --all"
        self.filter = f"inet off{self.process.pid}"
        ports = f"{min(PORTS.values())}-{max(PORTS.values())}"
        rules = f"""table {self.filter} {{ chain off {{ type filter hook input priority 0;
            ip daddr {self.host} tcp dport {ports} drop;
            ip saddr {self.host} tcp sport {ports} drop; }}; }}"""
        subprocess.run(["nft", rules], check=True)

    def power_on(self) -> None:
        if self.filter:
            subprocess.run(["nft", f"delete table {self.filter}"], check=True)
        self.filter = None

    def restart(self, **options):
        self.stop()
        self.start(**options)
        self.wait_until_live()

    def command(self, *arguments, holder="admin", **options):
        connection = ["--admin", self.address("admin"), *self.cluster.credentials(holder)]
        return run("leasehold", *arguments, *connection, **options)

    def ask(self, *arguments):
        """The answer of a command as JSON, or None if the command fails."""
        done = self.command(*arguments, "--output", "json", check=False)
        return json.loads(done.stdout) if done.returncode == 0 else None

    def as_engine(self, *arguments, holder="ivr-1", **options):
        connection = ["--engines", self.address("engines"), *self.cluster.credentials(holder)]
        return run("leasehold", *arguments, *connection, **options)

    def link(self, holder="admin", url=None):
        through_proxy = ["--url", url] if url else []
        return self.command("dashboard", *through_proxy, holder=holder).stdout.strip()

    def wait_until_live(self):
        def is_live():
            status = self.ask("status") or {"nodes": []}
            own = [node for node in status["nodes"] if node["id"] == self.id]
            return own and own[0]["lease"] == "live" and own[0]["role"] != "learner"

        until(f"{self.name} votes and has a lease", is_live)


class Engine:
    """Holds a checkout, and renews it at any node that answers."""

    def __init__(self, nodes, lines, holder):
        self.nodes, self.holder = nodes, holder
        checkout = ["checkout", *lines, "--wait-ms", 4000]
        self.receipt = until(
            f"{lines} are granted",
            lambda: nodes[0].as_engine(*checkout, holder=holder, check=False).stdout,
        )
        self.ended = threading.Event()
        self.thread = threading.Thread(target=self.keep_renewing, daemon=True)
        self.thread.start()

    def keep_renewing(self):
        while not self.ended.wait(1.5):
            self.send("renew")

    def send(self, command):
        for node in self.nodes:
            done = node.as_engine(command, holder=self.holder, input=self.receipt, check=False)
            if done.returncode == 0:
                self.receipt = done.stdout
                return

    def die(self):
        self.ended.set()
        self.thread.join()


class Cluster:
    def __init__(self, folder, size):
        self.folder, self.certificates = folder, folder / "certs"
        self.processes, self.engines, self.serial = [], [], 0
        # Each cluster has loopback addresses of its own, so its ports are free.
        self.network = f"127.{random.randint(1, 250)}.{random.randint(1, 250)}"
        self.nodes = [
            Node(self, it, folder / f"node-{it}", f"{self.network}.{it}")
            for it in range(1, size + 1)
        ]
        self.hosts = ",".join(f"{self.network}.{it}" for it in range(1, 10))
        self.vendor_address = f"{self.network}.9:27410"

    def form(self, *certificate_options, **configuration):
        names = ",".join(node.name for node in self.nodes)
        self.certify("--node", names, "--client", CLIENTS, *certificate_options)
        (self.certificates / "revoked").write_text("# None yet.\n")
        run("license-node", "keygen", "--out", self.folder / "keys")
        for node in self.nodes:
            node.configure(**configuration)
            node.start()
        first = self.nodes[0]
        founded = first.command(
            "cluster", "init", "--trust", self.folder / "keys/vendor.public.pem"
        )
        self.id = next(it.split()[1] for it in founded.stdout.splitlines() if it[:7] == "cluster")
        for node in self.nodes[1:]:
            node.command("cluster", "join", "--via", first.address("peers"))
        for node in self.nodes:
            node.wait_until_live()

    def certify(self, *arguments, out=None):
        out = out or self.certificates
        run("leasehold", "certs", "dev", "--out", out, "--host", self.hosts, *arguments)

    def credentials(self, holder):
        files = self.certificates
        own = ["--cert", files / f"{holder}.pem", "--key", files / f"{holder}-key.pem"]
        return ["--ca", files / "ca.pem", *own]

    def entitlement(self, sets, customer="For testing"):
        """Returns the file of a new entitlement."""
        self.serial += 1
        order, file = self.folder / "licenses.toml", self.folder / f"{self.serial}.entitlement"
        order.write_text(f"serial = {self.serial}\ncustomer = {json.dumps(customer)}\n{sets}")
        key = ["--key", self.folder / "keys/vendor.private.pem"]
        run("license-node", "sign", *key, "--cluster", self.id, "--in", order, "--out", file)
        return file

    def install(self, sets=None, **options):
        file = self.entitlement(sets or license_sets(), **options)
        self.nodes[0].command("entitlement", "install", file)

    def enroll(self):
        """Starts the vendor's License Node, and gets the entitlement from it. Returns its process."""
        (self.folder / "order.toml").write_text(license_sets())
        environment = os.environ | {"LICENSE_NODE_DIR": str(self.folder / "vendor")}
        for command in [
            ["init", "--root", self.folder / "keys/vendor.private.pem"],
            ["customer", "keep", "For testing", "--contact", "none"],
            ["installation", "add", "--customer", "For testing"],
            ["order", "place", "1", "--reference", "first", "--sets", self.folder / "order.toml"],
            ["code", "1"],
        ]:
            printed = run("license-node", *command, env=environment).stdout
        vendor = self.start_vendor()
        url = f"http://{self.vendor_address}"
        self.nodes[0].command("cloud", "enroll", "--url", url, printed.strip())
        return vendor

    def start_vendor(self):
        environment = os.environ | {"LICENSE_NODE_DIR": str(self.folder / "vendor")}
        command = [PROGRAMS / "license-node", "serve", "--listen", self.vendor_address]
        log = self.folder / "vendor.txt"
        with log.open("w") as file:
            self.processes.append(subprocess.Popen(command, stderr=file, env=environment))
        until("the vendor listens", lambda: self.vendor_address in log.read_text())
        return self.processes[-1]

    def leader(self):
        number = until("a leader", lambda: (self.nodes[0].ask("status") or {}).get("leader"))
        return self.nodes[number - 1]

    def followers(self):
        leader = self.leader()
        return [node for node in self.nodes if node is not leader]

    def engine(self, node, *lines, holder="ivr-1"):
        nodes = [node, *(other for other in self.nodes if other is not node)]
        self.engines.append(Engine(nodes, lines, holder))
        return self.engines[-1]

    def end(self):
        for engine in self.engines:
            engine.ended.set()
        for process in self.processes:
            process.kill()
            process.wait()
        for engine in self.engines:
            engine.die()
