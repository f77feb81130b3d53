#!/usr/bin/env python3
"""Runs the services of a Compose file with runc, on a machine without a Docker engine.

    compose.py FOLDER up | down | health | run SERVICE [ARGUMENT...]

FOLDER has `compose.json` from `docker compose config`, and the unpacked image in `image`. Containers
get the file's command, environment, mounts, host name and dependencies, and the image's user. They
have no capabilities and a read-only root, and each has an address on the bridge `pods`. Published
ports, limits and restart policies are ignored.
"""

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

STOP_TIMEOUT_S = 30


class Project:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.services: dict[str, Any] = json.loads((folder / "compose.json").read_text())[
            "services"
        ]
        self.nodes = [name for name, service in self.services.items() if "healthcheck" in service]

    def up(self) -> None:
        for name in self.nodes:
            self.run_dependencies(name)
            bundle = self.make_bundle(name, [])
            with (self.folder / f"{name}.log").open("a") as log:
                command = ["runc", "run", "--detach", "--bundle", str(bundle), name]
                subprocess.run(
                    command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True
                )

    def down(self) -> None:
        for name in self.nodes:
            subprocess.run(["runc", "kill", name, "TERM"], check=True)
        deadline = time.monotonic() + STOP_TIMEOUT_S
        for name in self.nodes:
            while subprocess.run(
                ["runc", "delete", name], capture_output=True, check=False
            ).returncode:
                if time.monotonic() > deadline:
                    sys.exit(f"{name} did not stop within {STOP_TIMEOUT_S} s")
                time.sleep(0.2)

    def health(self) -> None:
        for name in self.nodes:
            _, *command = self.services[name]["healthcheck"]["test"]
            subprocess.run(["runc", "exec", name, *command], check=True)

    def run(self, name: str, arguments: list[str], stdout: int | None = None) -> None:
        self.run_dependencies(name)
        command = ["runc", "run", "--bundle", str(self.make_bundle(name, arguments)), name]
        subprocess.run(command, stdout=stdout, check=True)

    def run_dependencies(self, name: str) -> None:
        for dependency in self.services[name].get("depends_on", {}):
            self.run(dependency, [], subprocess.DEVNULL)

    def make_bundle(self, name: str, arguments: list[str]) -> Path:
        service = self.services[name]
        config = json.loads((self.folder / "image/config.json").read_text())
        config["root"] = {
            "path": str(self.folder / "image/rootfs"),
            "readonly": service["read_only"],
        }
        config["hostname"] = service.get("hostname", name)
        process = config["process"]
        program, *default_arguments = process["args"]
        process["args"] = [program, *(arguments or service.get("command") or default_arguments)]
        process["env"] += [
            f"{key}={value}" for key, value in service.get("environment", {}).items()
        ]
        process.update(
            cwd=service.get("working_dir", "/"), terminal=False, capabilities={}, rlimits=[]
        )
        # umoci stands in for the image's VOLUME with a tmpfs.
        mounts = [
            mount for mount in config["mounts"] if mount["destination"] != "/var/lib/leasehold"
        ]
        mounts += [self.mount(volume) for volume in service["volumes"]]
        config["mounts"] = [*mounts, bind(self.write_hosts(), "/etc/hosts", is_read_only=True)]
        for namespace in config["linux"]["namespaces"]:
            if namespace["type"] == "network" and service.get("network_mode") != "none":
                namespace["path"] = self.network_namespace(name)
        bundle = self.folder / "bundles" / name
        bundle.mkdir(parents=True, exist_ok=True)
        (bundle / "config.json").write_text(json.dumps(config))
        return bundle

    def mount(self, volume: dict[str, Any]) -> dict[str, Any]:
        source = Path(volume["source"])
        if volume["type"] == "volume":
            source = self.folder / "volumes" / source
            if not source.exists():
                self.create_volume(source, volume["target"])
            source /= volume.get("volume", {}).get("subpath", "")
        return bind(source, volume["target"], is_read_only=volume.get("read_only", False))

    def create_volume(self, path: Path, target: str) -> None:
        """As in Docker, a new volume takes the owner and mode of the image's folder."""
        original = self.folder / f"image/rootfs{target}"
        shutil.copytree(original, path)
        os.chown(path, original.stat().st_uid, original.stat().st_gid)

    def address(self, name: str) -> str:
        return f"10.58.0.{200 + list(self.services).index(name)}"

    def write_hosts(self) -> Path:
        lines = ["127.0.0.1 localhost", "::1 localhost"]
        for name in self.nodes:
            aliases = self.services[name]["networks"]["sites"]["aliases"]
            lines.append(" ".join([self.address(name), *aliases]))
        hosts = self.folder / "hosts"
        if not hosts.exists():
            hosts.write_text("\n".join(lines) + "\n")
        return hosts

    def network_namespace(self, name: str) -> str:
        path = f"/run/netns/{name}"
        if not Path(path).exists():
            for command in (
                f"netns add {name}",
                f"link add {name} master pods up type veth peer name eth0 netns {name}",
                f"-n {name} address add {self.address(name)}/24 dev eth0",
                f"-n {name} link set eth0 up",
                f"-n {name} link set lo up",
            ):
                subprocess.run(["ip", *command.split()], check=True)
        return path


def bind(source: Path, target: str, *, is_read_only: bool) -> dict[str, Any]:
    options = ["rbind", "ro" if is_read_only else "rw"]
    return {"type": "bind", "source": str(source), "destination": target, "options": options}


def main() -> None:
    match sys.argv[1:]:
        case [folder, "up"]:
            Project(Path(folder)).up()
        case [folder, "down"]:
            Project(Path(folder)).down()
        case [folder, "health"]:
            Project(Path(folder)).health()
        case [folder, "run", service, *arguments]:
            Project(Path(folder)).run(service, arguments)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(error.returncode)
