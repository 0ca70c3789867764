"""An operator's day on machines with the settings of docs/guides/cluster.md."""

import os
import pty
import signal
import subprocess
import sys
from pathlib import Path

import warm
from kept_models import configure, leads_to, publish
from machines import Lan, lan
from processes import environment, wait_until

__all__ = ["lan"]


def test_a_rollout_stops_at_a_failing_hook_and_goes_on_with_a_good_version(lan: Lan) -> None:
    head, store, canary, gpu = (lan[name] for name in ("head", "store", "canary", "gpu"))
    head.ok("megalfs auth new-cluster secret")
    common = {
        "trackers": ["http://head:7427"], "cluster_secret": str(head.home / "secret"),
        "trusted_keys": [store.ok("megalfs auth init").out.strip()],
    }  # fmt: skip
    keeps = common | {"keep_hook": 'echo $MEGALFS_NAME >> hooks; ! grep -qa ^v2 "$MEGALFS_PATH/config.json"'}
    configure(head, **common)
    configure(store, **common)
    for each in (canary, gpu):
        configure(each, keep=["m"], keep_dir=str(each.home / "models"), **keeps)
    first = publish(store, 1)
    head.start("megalfs tracker", until="ctrl-c stops")
    nodes = {
        each.name: each.start("megalfs node start", until="ctrl-c stops") for each in (store, canary, gpu)
    }
    wait_until(lambda: leads_to(canary) == leads_to(gpu) == first, "both have the first version")

    bad = publish(store, 2, "m@canary")
    refused = store.run("megalfs rollout m@canary --wait 0").err
    assert "no machine follows" in refused
    assert "megalfs keep --on" in refused
    configure(canary, keep=["m@canary"], keep_dir=str(canary.home / "models"), **keeps)
    os.kill(warm.pid_of(nodes["canary"].process), signal.SIGHUP)
    wait_until(lambda: "m@canary" in head.run("megalfs fleet").out, "the reload took effect")
    stopped = store.run("megalfs rollout m@canary")
    assert (stopped.code, "canary: keep_hook failed: exit 1" in stopped.err) == (9, True), stopped.err
    assert (leads_to(canary), leads_to(gpu)) == (bad, first)
    store.ok("megalfs unpublish m@canary")
    store.ok("megalfs fleet --wait 1m m")
    assert leads_to(canary) == first

    good = publish(store, 3, "m@canary")
    assert canary.ok("megalfs keep m").out.strip() == str(canary.home / "models" / "m")
    store.ok("megalfs rollout m@canary")
    store.ok("megalfs fleet --wait 1m m")
    assert leads_to(canary) == leads_to(gpu) == good
    assert set((canary.home / "hooks").read_text().split()) == {"m"}

    lost = publish(store, 4, "other")
    publish(store, 5, "other")  # overwrites the only copy
    assert "no machine has the version" in store.run(f"megalfs publish --name other --version {lost}").err

    store.ok("megalfs unpublish --name m")
    wait_until(
        lambda: "withdrawn" in canary.ok("curl -sf localhost:7427/readyz?name=m").out, "it is reported"
    )
    assert leads_to(canary) == good
    assert store.run("megalfs fleet --forget gpu").code == 8
    nodes["gpu"].stop()
    assert store.run("megalfs fleet").code == 9
    store.ok("megalfs fleet --forget gpu")
    assert store.ok("megalfs fleet").out.startswith("1 of 1 machines")


def test_a_node_in_a_terminal_reloads_on_sighup_and_ends_with_the_terminal(tmp_path: Path) -> None:
    ours, theirs = pty.openpty()
    log = tmp_path / "log"
    command = ["env", "--default-signal=HUP", "setsid", "--ctty"]  # the suite may run under nohup
    command += [sys.executable, "-m", "megalfs", "tracker", "--listen", "127.0.0.1:0"]
    with (
        log.open("w") as err,
        subprocess.Popen(command, stdin=theirs, stderr=err, env=environment(tmp_path)) as node,
    ):
        try:
            os.close(theirs)
            wait_until(lambda: "ctrl-c stops" in log.read_text(), "it serves")
            node.send_signal(signal.SIGHUP)
            wait_until(lambda: "reloaded" in log.read_text(), "it reloads")
            os.close(ours)
            assert node.wait(60) == 0
        finally:
            node.kill()
