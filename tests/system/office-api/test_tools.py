"""The long tests: a generated client, the rate limit, a database outage, and schemathesis."""

import importlib
import os
import pathlib
import subprocess

import pytest
import requests
from cluster import run, until
from license_node import OPENAPI_FILE, OPERATIONS, license_set, order, units

pytestmark = pytest.mark.full


def test_a_generated_client_sells_licenses_to_a_real_cluster(node, tmp_path, monkeypatch):
    generate = ["openapi-python-client", "generate", "--meta", "none", "--fail-on-warning"]
    subprocess.run([*generate, "--path", OPENAPI_FILE], cwd=tmp_path, check=True)
    monkeypatch.syspath_prepend(tmp_path)
    from license_node_client import AuthenticatedClient, models

    def crm(operation, *arguments, **options):
        module = importlib.import_module(f"license_node_client.api.default.{operation}")
        with AuthenticatedClient(node.url, node.tokens["sales"]) as client:
            return module.sync(*arguments, client=client, **options)

    customer = crm("add_customer", body=models.NewCustomer("Example Bank"))
    number = crm("add_installation", body=models.NewInstallation(customer.id, "main")).id
    crm("place_order", number, body=models.NewOrder.from_dict(order(sets=[license_set(20)])))
    code = crm("make_code", number, body=models.NewCode()).code

    config = '[node]\nid = 1\nsite = "east"\ndata_dir = "data"\n'
    for port, listener in enumerate(["engines", "admin", "peers", "http"], 27400):
        config += f'[{listener}]\nlisten = "{node.host}:{port}"\nplain_text = "on loopback only"\n'
    (tmp_path / "node.toml").write_text(config)
    node.start(27401, "leasehold", "serve", "--config", tmp_path / "node.toml")
    admin = ["--admin", f"{node.host}:27401", "--plain-text"]
    root_key = node.folder / "vendor/keys/root.public.pem"
    run("leasehold", "cluster", "init", "--trust", root_key, *admin)
    run("leasehold", "cloud", "enroll", "--url", f"http://{node.host}:27500", code, *admin)

    def grants(count):
        engines = ["--engines", f"{node.host}:27400", "--plain-text"]
        return run("leasehold", "checkout", f"asr.tier1={count}", *engines, check=False).stdout

    until("the first order is granted", lambda: grants(20))
    assert not grants(30)
    placed = crm("place_order", number, body=models.NewOrder.from_dict(order(units=units(30))))
    run("leasehold", "cloud", "sync", *admin)
    until("the second order is granted", lambda: grants(30))
    overview = crm("get_installation", number)
    assert (overview.problems, overview.clusters[0].cluster) == ([], placed.cluster)
    assert crm("get_customer", 999).field == "customer_id"


def test_a_token_over_its_rate_must_wait_and_others_need_not(node):
    token = node.command("token", "add", "greedy", "--role", "viewer")
    with requests.Session() as session:
        session.headers["Authorization"] = f"Bearer {token}"
        # The minute may end once in between.
        answers = enumerate(session.get(f"{node.url}/customers/1") for _ in range(6001))
        count, answer = next((count, answer) for count, answer in answers if not answer.ok)
    assert count >= 3000
    assert (answer.status_code, answer.headers["Retry-After"]) == (429, "60")
    node.get("/customers/1")


@pytest.mark.parametrize("node", ["postgres"], indirect=True)
def test_an_order_gets_503_while_the_database_is_away_and_its_retry_works(node, installation):
    pg_ctl = os.environ["LICENSE_NODE_TEST_PG_CTL"]
    request = ("POST", f"{installation}/orders", order(units=units(1)))
    subprocess.run([pg_ctl, "stop"], check=True)
    try:
        answer = node.send(*request)
    finally:
        subprocess.run([pg_ctl, "start"], check=True)
    assert (answer.status_code, answer.headers["Retry-After"]) == (503, "5")
    until("the server has recovered", lambda: node.send(*request).ok)
    assert node.get(installation)["serial"] == 2


@pytest.mark.parametrize("role", ["sales", "support", "billing"])
def test_schemathesis_finds_nothing(node, role, tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTER", node.cluster)
    config = pathlib.Path(__file__).with_name("schemathesis.toml")
    command = ["schemathesis", "--config-file", config, "run", OPENAPI_FILE, "--url", node.url]
    command += ["--checks", "all", "--header", f"Authorization: Bearer {node.tokens[role]}"]
    # Each operation is tested once, with the role that may change its resource.
    owners = {"clusters": "support", "usage": "support", "statements": "billing"}
    for (_, path), operation in OPERATIONS.items():
        if owners.get(path.split("/")[1], "sales") == role:
            command += ["--include-operation-id", operation["operationId"]]
    subprocess.run(command, cwd=tmp_path, check=True)
