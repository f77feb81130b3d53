import pytest
from license_node import LicenseNode


@pytest.fixture(scope="module", params=["sqlite", "postgres"])
def node(request, tmp_path_factory):
    """Installation 1 has a cluster, and January 2025 is closed."""
    with LicenseNode(tmp_path_factory.mktemp(request.param), request.param) as node:
        node.serve("--metrics", f"{node.host}:27501")
        node.cluster = node.add_cluster(node.add_installation()["id"])
        node.post("/statements", {"month": "2025-01"}, token="billing")
        yield node


@pytest.fixture
def installation(node):
    """The path of a new installation with 200 units."""
    return f"/installations/{node.add_installation()['id']}"
