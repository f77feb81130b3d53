"""Plants each secret of a License Node, and searches all that a viewer or a monitor can read.

The routes come from the OpenAPI file and the sources, so a new one is searched, too.
"""

import re
from urllib.parse import urlsplit

import requests
from cluster import PATIENCE_S, ROOT
from license_node import OPERATIONS, LicenseNode

SOURCES = ROOT / "crates/cloud/license-node/src"


def new_link(node, role):
    node.command("person", "add", role, "--role", role)
    return re.search("link=([0-9a-f]+)", node.command("link", role))[1]


def sign_in(node, role):
    browser, origin = requests.Session(), f"http://{node.host}:27502"
    browser.headers["Origin"] = origin
    browser.post(f"{origin}/sign-in", {"token": new_link(node, role)}).raise_for_status()
    return browser


def plant_secrets(node, installation):
    keys = list((node.folder / "vendor/keys").glob("*private*"))
    assert len(keys) > 1
    codes = [node.command("code", installation, *spare) for spare in ([], ["--spare"])]
    return [
        *codes,
        *(code.replace("-", "") for code in codes),
        *node.tokens.values(),
        *(key.read_text().splitlines()[1] for key in keys),
        *sign_in(node, "sales").cookies.values(),
        new_link(node, "support"),
        urlsplit(node.postgres).password,
    ]


def read_as_viewer(node, installation):
    values = {"installation": installation, "cluster": node.add_cluster(installation)}
    values |= {"id": installation, "customer_id": 1, "month": "2025-01"}
    outputs = {
        (method, path): node.send(
            method, path.format(**values), None if method == "GET" else {}, token="viewer"
        ).text
        for method, path in OPERATIONS
    }
    browser = sign_in(node, "viewer")
    sources = "".join(file.read_text() for file in SOURCES.rglob("*.rs"))
    for path in set(re.findall('"(/[a-z0-9./-]*)"', sources)):
        for port in (27500, 27501, 27502):
            url = f"http://{node.host}:{port}{path}"
            outputs[port, path] = browser.get(url, params=values, timeout=PATIENCE_S).text
    return outputs


def test_no_secret_is_in_a_route_a_metric_a_list_or_the_log(tmp_path):
    with LicenseNode(tmp_path, "postgres") as node, (tmp_path / "log").open("w") as log:
        node.serve("--metrics", f"{node.host}:27501", stderr=log)
        installation = str(node.add_installation()["id"])
        secrets = plant_secrets(node, installation)
        outputs = read_as_viewer(node, installation)
        for command in ("token list", "person list", f"installation show {installation}"):
            outputs[command] = node.command(*command.split())
    outputs["log"] = (tmp_path / "log").read_text()

    assert "Made a spare code" in outputs[27502, "/installation"]
    assert "license_node_" in outputs[27501, "/metrics"]
    assert [(it, place) for it in secrets for place in outputs if it in outputs[place]] == []
