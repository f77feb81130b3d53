"""A real nginx in front of a node's dashboard, with its own configuration and loopback address."""

import shutil
import socket
import subprocess

from cluster import until

PORT = 27405
# One process, so that killing it closes all connections. It writes only into its own folder.
CONFIGURATION = """
daemon off;
master_process off;
pid nginx.pid;
error_log error.log;
events {{}}
http {{
    access_log access.log;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    proxy_cache_path cache keys_zone=pages:1m;
    upstream pages {{ {servers} }}
    server {{
        listen {host}:{port} {tls};
        location / {{
            proxy_pass http://pages;
            proxy_set_header Host $http_host;
            {directives}
        }}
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

    def start(self, directives=""):
        """Starts nginx, or restarts it. Without `directives`, it is set up as the manual says."""
        self.stop()
        program = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
        assert program, "nginx is not installed: run `scripts/setup test`"
        servers = " ".join(f"server {address};" for address in self.upstreams)
        text = CONFIGURATION.format(
            host=self.node.host, port=PORT, tls=self.tls, servers=servers, directives=directives
        )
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
