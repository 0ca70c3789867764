"""The servers and clients of bench_far.py: nginx, rsync, the stand-in for the Hub, and two versions of megalfs."""

import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from netns import Host, run
from wan import started

__all__ = ["HUB_PORT", "Version", "start_hub", "start_nginx", "start_rsync"]

REPOSITORY = Path(__file__).resolve().parent.parent
HUB_PORT = 8000
QUIET = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}


def start_nginx(stack: ExitStack, host: Host, served: Path, work: Path, *, more: str = "") -> int:
    """Serves a directory by HTTP and HTTPS, and as the bucket `bucket`. Returns the process id.

    Args:
        more: further directives for the server.
    """
    certificate, key, base = work / "cert.pem", work / "key.pem", work / f"nginx-{host.address}"
    if not certificate.exists():
        names = ",".join(f"IP:10.88.0.{number}" for number in range(1, 5))
        run(
            "openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes",
            "-keyout", str(key), "-out", str(certificate), "-subj", "/CN=bench", "-addext", f"subjectAltName={names}",
        )  # fmt: skip
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    Path(f"{base}.conf").write_text(
        f"daemon off; master_process off; user root; pid {base}.pid; error_log {base}.log; events {{}}\n"
        f"http {{ sendfile on; access_log off; {' '.join(f'{kind}_temp_path {work};' for kind in kinds)}\n"
        "limit_conn_zone $binary_remote_addr zone=clients:1m;\n"
        f"server {{ listen 80; listen 443 ssl; ssl_certificate {certificate}; ssl_certificate_key {key};\n"
        "ssl_protocols TLSv1.3; ssl_conf_command Ciphersuites TLS_AES_128_GCM_SHA256;\n"
        f"root {served}; location /bucket/ {{ alias {served}/; }} {more} }} }}\n"
    )
    nginx = stack.enter_context(started(host.command(["nginx", "-c", f"{base}.conf"]), **QUIET))
    _await_port(host, 443)
    return nginx.pid


def start_rsync(stack: ExitStack, host: Host, served: Path, work: Path) -> None:
    """Serves a directory as the module `served`."""
    config = work / "rsyncd.conf"
    config.write_text(f"uid = root\nreverse lookup = no\n[served]\npath = {served}\n")
    stack.enter_context(
        started(host.command(["rsync", "--daemon", "--no-detach", f"--config={config}"]), **QUIET)
    )
    _await_port(host, 873)


def start_hub(stack: ExitStack, host: Host, served: Path) -> None:
    """Serves a directory as the model of bench_hub.py."""
    argv = [sys.executable, str(REPOSITORY / "bench/bench_hub.py"), "--serve", host.address, str(served), "0"]
    stack.enter_context(started(host.command(argv), **QUIET))
    _await_port(host, HUB_PORT)


def _await_port(host: Host, port: int) -> None:
    for _ in range(600):
        if subprocess.check_output(host.command(["ss", "-Hltn", f"sport = :{port}"])):
            return
        time.sleep(0.05)
    raise SystemExit(f"no server listens on port {port}")


class Version:
    """The commands of one installation of megalfs, with default settings."""

    def __init__(self, work: Path, checkout: Path = REPOSITORY, name: str = "megalfs") -> None:
        self.work = work / name
        self.work.mkdir()
        far = "10.88.0.1"
        self.environ = {
            "PATH": os.environ["PATH"],
            "HOME": str(self.work / "home"),
            "PYTHONPATH": str(checkout),
            "MEGALFS_DURABLE": "false",  # no rival waits for the disk
            "MEGALFS_HUB_UPSTREAM": f"http://{far}:{HUB_PORT}",
            "SSL_CERT_FILE": str(work / "cert.pem"),
            "AWS_ENDPOINT_URL": f"http://{far}",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ACCESS_KEY_ID": "bench",
            "AWS_SECRET_ACCESS_KEY": "bench",
        }

    def command(self, host: Host, *argv: str) -> list[str]:
        """A command with the host's root. Run it with `environ`."""
        return [sys.executable, "-P", "-m", "megalfs", "--root", str(self.work / host.name), *argv]

    def forget(self, host: Host) -> None:
        """Empties the host's root."""
        shutil.rmtree(self.work / host.name, ignore_errors=True)

    def serve(self, stack: ExitStack, host: Host, *argv: str, **environ: str) -> tuple[int, str]:
        """Runs `seed` or `tracker` until the stack ends. Returns the process id, and the link if there is one."""
        command = host.command(self.command(host, *argv, "--json", "--quiet"))
        process = stack.enter_context(started(command, env=self.environ | environ, stdout=subprocess.PIPE))
        assert process.stdout is not None
        link = ""
        for line in process.stdout:
            record = json.loads(line)
            link = record.get("link", link)
            if record.get("event") == "ready":
                return process.pid, link
        raise SystemExit(f"{argv[0]} has ended")
