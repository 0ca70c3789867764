"""A real Prometheus reads the rules of deploy/, and a node."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from urllib.parse import quote

import yaml
from processes import REPOSITORY, Megalfs, ask, free_port, wait_until
from real.parts import PROMETHEUS, need

DEPLOY = REPOSITORY / "deploy"


def test_alerts_fire_when_they_should(tmp_path: Path) -> None:
    for path in (DEPLOY / "alerts.yaml", Path(__file__).with_name("alerts_test.yaml")):
        shutil.copy(path, tmp_path)
    promtool = need(PROMETHEUS) / "promtool"
    done = subprocess.run([promtool, "test", "rules", "alerts_test.yaml"], cwd=tmp_path, capture_output=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_prometheus_finds_what_the_dashboard_shows(megalfs: Megalfs, tmp_path: Path) -> None:
    """Every name in an expression is a series that a node has. The read token gives access to metrics, not files."""
    program = need(PROMETHEUS) / "prometheus"
    word = megalfs.directory / "word"
    word.write_text("let-me-look\n")
    (megalfs.directory / "model").write_text("the model")
    oid = megalfs.ok("publish", "model", "--json").records[0]["oid"]
    tracker = megalfs.serve("tracker")
    tracker.stop()
    megalfs.environ |= {
        "MEGALFS_KEEP": "nobody-knows-this",
        "MEGALFS_ALLOW_KEYS": megalfs.ok("auth", "show").out.split()[0],
        "MEGALFS_TRACKERS": f"http://{tracker.address}",
        "MEGALFS_READ_TOKEN": str(word),
    }
    node = megalfs.serve("node", "start", "--addr", "127.0.0.1:0")
    assert ask(node.address, "/metrics").status == 401
    login = {"Authorization": "Bearer let-me-look"}
    assert [ask(node.address, path, login).status for path in ("/", f"/v1/file/{oid}")] == [200, 401]
    wait_until(lambda: f"no answer from {tracker.address}" in megalfs.ok("status").out, "status reports it")
    port = free_port()
    job = {
        "job_name": "megalfs", "scrape_interval": "1s", "static_configs": [{"targets": [node.address]}],
        "authorization": {"credentials_file": str(word)},
    }  # fmt: skip
    (tmp_path / "prometheus.yaml").write_text(json.dumps({"scrape_configs": [job]}))
    shutil.copy(DEPLOY / "alerts.yaml", tmp_path)
    server = subprocess.Popen(
        [program, f"--config.file={tmp_path}/prometheus.yaml", f"--web.listen-address=127.0.0.1:{port}"],
        cwd=tmp_path,
        stderr=subprocess.DEVNULL,
    )
    dashboard = json.loads((DEPLOY / "grafana.json").read_text())
    expressions = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    rules = yaml.safe_load((DEPLOY / "alerts.yaml").read_text())["groups"][0]["rules"]
    expressions += [re.split(r" (?:[<>]|==) ", rule["expr"])[0] for rule in rules]

    def has_value(expression: str) -> bool:
        try:
            answer = ask(f"127.0.0.1:{port}", f"/api/v1/query?query={quote(expression)}").json()
        except OSError, ValueError:
            return False
        assert answer["status"] == "success" or "not ready" in str(answer), answer
        return bool(answer.get("data", {}).get("result"))

    try:
        for expression in expressions:
            wait_until(lambda expression=expression: has_value(expression), expression)
    finally:
        server.kill()
        server.wait()
