"""The License Node trusts a PostgreSQL server only if psql does."""

import os
import subprocess
from pathlib import Path

import pytest
from cluster import PROGRAMS, run


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    """A folder and a URL. The server's CA is in `own`, and stands for a public one."""
    folder = tmp_path_factory.mktemp("tls")
    for name in ("own", "other"):
        run("leasehold", "certs", "dev", "--out", folder / name, "--node", "server")
    pg_ctl = Path(os.environ["LICENSE_NODE_TEST_PG_CTL"])
    data = pg_ctl.parent / "server/data"
    for source, target in [("server.pem", "server.crt"), ("server-key.pem", "server.key")]:
        (data / target).write_text((folder / "own" / source).read_text())
        (data / target).chmod(0o600)
        os.chown(data / target, data.stat().st_uid, -1)
    url = subprocess.check_output(os.environ["LICENSE_NODE_TEST_NEW_DATABASE"], text=True)
    # The server has no TLS yet, which the default mode allows.
    with_roots = f"{url}?sslrootcert={folder}/own/ca.pem"
    run("license-node", "--dir", folder / "vendor", "--database", with_roots, "init")
    (data / "postgresql.auto.conf").write_text("ssl = on\n")
    subprocess.run([pg_ctl, "restart"], check=True)
    return folder, url


@pytest.mark.parametrize("mode", ["require", "verify-ca", "verify-full"])
@pytest.mark.parametrize("roots", ["own", "other", "missing"])
def test_sslrootcert_limits_trust_as_it_does_for_psql(database, mode, roots):
    folder, url = database
    url += f"?sslmode={mode}&sslrootcert={roots}/ca.pem"
    environment = os.environ | {"SSL_CERT_FILE": "own/ca.pem"}
    psql, own = (
        subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, text=True, check=False
        )
        for command in (
            ["psql", "--no-psqlrc", url, "--command", "SELECT"],
            [PROGRAMS / "license-node", "--dir", "vendor", "--database", url, "customer", "list"],
        )
    )
    assert (own.returncode == 0) == (psql.returncode == 0), own.stderr + psql.stderr
    assert own.returncode == 0 or f"sslrootcert ({roots}/ca.pem)" in own.stderr
