"""A real nginx in front of a node's dashboard, with its own configuration and loopback address."""

import re
import shutil
import socket
import subprocess
import textwrap

from cluster import ROOT, SITES, until

PORT = 27405
# One process, so that killing it closes all connections. It writes only into its own folder.
CONFIGURATION = """
daemon off;
master_process off;
pid nginx.pid;
error_log error.log;
events {{ worker_connections 1024; }}
http {{
    access_log access.log;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    proxy_cache_path cache keys_zone=pages:1m;
    {site}
}}
"""
SITE = """
    upstream pages {{ {servers} }}
    server {{
        listen {host}:{port} {tls};
        location / {{
            proxy_pass http://pages;
            proxy_set_header Host $http_host;
            {directives}
        }}
    }}
"""


class Proxy:
    def __init__(self, node, upstreams=None, has_tls=False):
        """With `upstreams`, it serves these in turn, instead of the node's dashboard."""
        self.node, self.folder = node, node.folder / "nginx"
        self.upstreams = upstreams or [node.address("dashboard")]
        self.url = f"{'https' if has_tls else 'http'}://{node.host}:{PORT}"
        files = node.cluster.certificates / node.name
        tls = f"ssl; ssl_certificate {files}.pem; ssl_certificate_key {files}-key.pem"
        self.tls = tls if has_tls else ""
        self.process = None
        self.folder.mkdir(exist_ok=True)

    def site(self, directives):
        servers = " ".join(f"server {address};" for address in self.upstreams)
        return SITE.format(
            host=self.node.host, port=PORT, tls=self.tls, servers=servers, directives=directives
        )

    def start(self, directives=""):
        """Starts nginx, or restarts it."""
        self.stop()
        program = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
        assert program, "nginx is not installed: run `scripts/setup system-test`"
        text = CONFIGURATION.format(site=self.site(directives))
        (self.folder / "nginx.conf").write_text(text)
        command = [program, "-p", self.folder, "-e", "error.log", "-c", "nginx.conf"]
        self.process = subprocess.Popen(command)
        until("nginx listens", self.is_listening)

    def is_listening(self):
        assert self.process.poll() is None, (self.folder / "error.log").read_text()
        with socket.socket() as connection:
            return connection.connect_ex((self.node.host, PORT)) == 0

    def requests(self):
        """The lines of the access log. nginx writes one when a response has ended."""
        return (self.folder / "access.log").read_text().splitlines()

    def stop(self):
        if self.process:
            self.process.kill()
            self.process.wait()


class ManualProxy(Proxy):
    """The example of docs/operate/proxies.md. Only its addresses and files are replaced."""

    # Stands for the company's sign-in service. It believes the browser's cookies.
    SIGN_IN_SERVICE = """location = /oauth2/auth {
        if ($cookie_email = "") { return 401; }
        proxy_pass http://%s; proxy_pass_request_body off; proxy_set_header Content-Length "";
    }
    """
    ACCOUNTS = """server { listen %s; return 204;
        add_header X-Auth-Request-Email $cookie_email;
        add_header X-Auth-Request-Groups $cookie_groups;
    }"""

    def __init__(self, cluster):
        cluster.nodes[0].folder.mkdir(exist_ok=True)
        super().__init__(cluster.nodes[0], has_tls=True)
        self.cluster, self.origin, self.source = cluster, self.url, f"{cluster.network}.8"
        self.url += "/leasehold"
        self.replacements = {
            "https://ops.example": self.origin,
            "10.0.8.5": self.source,
            '[dashboard]\nlisten = "0.0.0.0:7404"\n': "",
            "listen 443": f"listen {self.node.host}:{PORT}",
            "/etc/nginx/ops": f"{cluster.certificates}/east-1",
            "/etc/nginx/leasehold-ca": f"{cluster.certificates}/ca",
        }
        for index, site in enumerate(SITES):
            node = cluster.nodes[index % len(cluster.nodes)]
            self.replacements[f"{site}-1.example:7404"] = node.address("dashboard")

    def examples(self, language):
        """The manual's block for the basic set-up, and that for single sign-on."""
        manual = (ROOT / "docs/operate/proxies.md").read_text()
        manual = manual.split("\n## Browsers to the dashboard\n")[1].split("\n## ")[0]
        blocks = map(textwrap.dedent, re.findall(f"```{language}\n(.*?)```", manual, re.DOTALL))
        pattern = "|".join(map(re.escape, self.replacements))
        return [re.sub(pattern, lambda found: self.replacements[found[0]], it) for it in blocks]

    def site(self, directives):
        accounts, location = f"{self.source}:{PORT}", "location /leasehold/ {"
        added = f"proxy_bind {self.source}; add_header X-Node $upstream_addr always; {directives}"
        site = self.examples("nginx")[0]
        assert ".example:" not in site, "the manual has a server that is not replaced"
        site = site.replace(location, self.SIGN_IN_SERVICE % accounts + location + added)
        return site + self.ACCOUNTS % accounts
