"""The Helm chart on a real Kubernetes. The tests tell one story, and run in their order."""

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from random import Random

import pytest
import yaml
from heavy.cluster import HELM, IMAGE, run, running_cluster
from last_version import SECOND
from processes import REPOSITORY
from real import parts

MODEL_BYTES = 32 << 20
VALUES = {
    "image": IMAGE,
    "namespaces": {"serving": ["llama", "single"]},
    "tracker": {"node": "ku1"},
    "nodes": {"maxUnavailable": 1},
}
STRANGERS_KEY = "did:key:z6MknRZzdcaYJqHWR1dGCZtYNVVswMu3Joxcq6k7RNjGkU3u"
RESTRICTED = {
    "runAsUser": 1000,
    "runAsNonRoot": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


@pytest.fixture(scope="module")
def cluster():
    with tempfile.TemporaryDirectory(prefix="ku") as scratch, running_cluster(Path(scratch, "c")) as made:
        for name in ("serving", "other"):
            made.sh(f"kubectl create namespace {name}")
            made.sh(f"kubectl label namespace {name} pod-security.kubernetes.io/enforce=restricted")
        yield made


def helm_upgrade(cluster, flags="", **values):
    """Installs or upgrades the chart, and returns its notes."""
    command = f"helm upgrade --install megalfs {REPOSITORY}/deploy/chart -n megalfs --create-namespace -f -"
    return cluster.sh(f"{command} {flags}", input=json.dumps(VALUES | values)).stdout


def is_rolled_out(cluster):
    commands = (
        f"kubectl -n megalfs rollout status {each} --timeout 2s"
        for each in ("ds/megalfs", "deploy/megalfs-tracker")
    )
    return not cluster.sh("; ".join(commands), check=False).returncode


def node_pods(cluster):
    pods = cluster.get("-n megalfs pods -l app=megalfs")["items"]
    return {each["spec"]["nodeName"]: each for each in pods if "nodeName" in each["spec"]}


def publish(cluster, version):
    (cluster.home / "llama").mkdir(exist_ok=True)
    (cluster.home / "llama/model.bin").write_bytes(Random(version).randbytes(MODEL_BYTES))
    (cluster.home / "llama/version").write_text(version)
    return cluster.out("megalfs publish llama --name llama")


def start_pod(cluster, name, node, *, namespace="serving", model="llama", user=RESTRICTED, **volume):
    csi = {"driver": "csi.megalfs.dev", "readOnly": True, "volumeAttributes": {"name": model}} | volume
    container = {"name": "main", "image": "docker.io/library/busybox:1.36", "securityContext": user}
    spec = {
        "nodeName": node,
        "terminationGracePeriodSeconds": 0,
        "containers": [container | {"volumeMounts": [{"name": "model", "mountPath": "/model"}]}],
        "volumes": [{"name": "model", "csi": csi}],
    }
    cluster.apply(
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": namespace}, "spec": spec}
    )


def wait_for_pod(cluster, name, namespace="serving"):
    cluster.until(
        lambda: cluster.get(f"-n {namespace} pod {name}")["status"]["phase"] == "Running", f"{name} runs"
    )


def inside(cluster, pod, command, namespace="serving", **options):
    return cluster.sh(f"kubectl -n {namespace} exec {pod} -- sh -c '{command}'", **options)


def version_in(cluster, pod, namespace="serving"):
    return inside(cluster, pod, "cat /model/version", namespace).stdout


def mounts(cluster, node):
    return [
        line
        for line in cluster.on(node, "cat /proc/self/mountinfo").splitlines()
        if "kubernetes.io~csi" in line
    ]


def metric(cluster, address, name):
    token = cluster.out("kubectl -n megalfs get secret megalfs -o jsonpath='{.data.read-token}' | base64 -d")
    text = cluster.out(
        f"curl -sf --noproxy '*' -H 'Authorization: Bearer {token}' http://{address}:7427/metrics"
    )
    return sum(float(each) for each in re.findall(rf"^megalfs_{name}\S* (\S+)$", text, re.MULTILINE))


def test_the_file_is_made_from_the_chart():
    made = run("env", f"PATH={parts.need(HELM)}:/usr/bin:/bin", REPOSITORY / "scripts/kubernetes-yaml").stdout
    assert (REPOSITORY / "deploy/kubernetes.yaml").read_text() == made, (
        "scripts/kubernetes-yaml > deploy/kubernetes.yaml"
    )


def test_on_gke_the_nodes_log_in_with_a_projected_token():
    name = "projects/acme/locations/us-east1/clusters/gpus"
    made = run(parts.need(HELM) / "helm", "template", REPOSITORY / "deploy/chart", f"--set=gkeCluster={name}")
    kinds = {each["kind"]: each for each in yaml.safe_load_all(made.stdout) if each}
    login = json.loads(kinds["ConfigMap"]["data"]["google.json"])
    pod = kinds["DaemonSet"]["spec"]["template"]["spec"]
    [source] = next(each for each in pod["volumes"] if each["name"] == "google")["projected"]["sources"]
    mount = next(each for each in pod["containers"][0]["volumeMounts"] if each["name"] == "google")
    token = source["serviceAccountToken"]
    assert login["credential_source"]["file"] == f"{mount['mountPath']}/{token['path']}"
    assert (
        login["audience"]
        == f"identitynamespace:{token['audience']}:https://container.googleapis.com/v1/{name}"
    )
    assert token["audience"] == "acme.svc.id.goog"


def start_publisher(cluster):
    cluster.sh(": >node.log; megalfs node start </dev/null >node.log 2>&1 &")
    cluster.until(lambda: "serving on" in (cluster.home / "node.log").read_text(), "the publisher")


def join(cluster, notes):
    cluster.sh("\n".join(re.findall(r"^  ((?:SECRET=|HOST=|echo ).*)$", notes, re.MULTILINE)))
    start_publisher(cluster)


def fleet(cluster):
    return cluster.sh("megalfs fleet --json", check=False).stdout


def test_a_publisher_outside_joins_by_the_charts_notes(cluster):
    notes = helm_upgrade(cluster)
    cluster.until(lambda: is_rolled_out(cluster), "the chart runs")
    join(cluster, notes)
    publish(cluster, "one")
    cluster.until(lambda: "3 members keep nothing" in fleet(cluster), "the fleet lists its members")


def test_pods_on_two_nodes_get_one_copy_from_the_publisher(cluster):
    """The publisher's link is the bottleneck.

    Otherwise the first node has the model before the second pod asks, and that node then reads from both.
    """
    cluster.sh("megalfs config set limit_up 2M; megalfs node reload")
    for name, node in (("a", "ku1"), ("b", "ku2")):
        start_pod(cluster, name, node)
    for name in "ab":
        wait_for_pod(cluster, name)
        assert (
            inside(cluster, name, "sha256sum </model/model.bin").stdout
            == cluster.sh("sha256sum <llama/model.bin").stdout
        )
        assert inside(cluster, name, "ls -A /model").stdout.split() == ["model.bin", "version"]
    cluster.sh("megalfs config unset limit_up; megalfs node reload")
    copies = metric(cluster, "127.0.0.1", "sent_bytes_total") / MODEL_BYTES
    print(f"the publisher sent {copies:.3f} copies")
    assert 1 <= copies <= 1.3
    assert "2 of 2 machines have everything" in cluster.out("megalfs fleet --wait 1m llama")


def test_events_have_shown_the_progress(cluster):
    assert re.search(r"llama: [\d.]+ \w+ of 32.0 MiB, [\d.]+ \w+/s", cluster.events("serving", "a"))


def test_root_cannot_write_to_a_model(cluster):
    helm_upgrade(cluster, namespaces=VALUES["namespaces"] | {"default": ["ll*"]})
    cluster.until(lambda: is_rolled_out(cluster), "the changed value takes effect")
    start_pod(cluster, "root", "ku1", namespace="default", user={"runAsUser": 0})
    wait_for_pod(cluster, "root", "default")
    for command in ("touch /model/new", "echo >>/model/version", "rm /model/version"):
        assert "Read-only file system" in inside(cluster, "root", command, "default", check=False).stderr
    cluster.sh("kubectl delete pod root")
    assert cluster.on(1, "find /srv/models -name key.pem -o -name token") == ""


def test_a_model_may_be_a_single_file(cluster):
    cluster.sh("echo weights >single.gguf; megalfs publish single.gguf --name single")
    start_pod(cluster, "single", "ku2", model="single")
    wait_for_pod(cluster, "single")
    assert inside(cluster, "single", "cat /model").stdout == "weights\n"
    cluster.sh("kubectl -n serving delete pod single")


def test_a_running_pod_keeps_its_version(cluster):
    publish(cluster, "two")
    start_pod(cluster, "c", "ku1")
    wait_for_pod(cluster, "c")
    assert [version_in(cluster, name) for name in "abc"] == ["one", "one", "two"]


def test_a_pod_that_is_made_again_fetches_nothing(cluster):
    fetched, before = metric(cluster, "10.77.0.11", "received_bytes_total"), len(mounts(cluster, 1))
    assert fetched >= MODEL_BYTES
    cluster.sh("kubectl -n serving delete pod c")
    cluster.until(lambda: len(mounts(cluster, 1)) == before - 1, "the volume is released")
    start_pod(cluster, "c", "ku1")
    wait_for_pod(cluster, "c")
    assert (version_in(cluster, "c"), metric(cluster, "10.77.0.11", "received_bytes_total")) == (
        "two",
        fetched,
    )


def test_events_say_why_a_pod_gets_no_model(cluster):
    false_namespace = {"name": "llama", "csi.storage.k8s.io/pod.namespace": "serving"}
    start_pod(cluster, "refused", "ku1", namespace="other", volumeAttributes=false_namespace)
    start_pod(cluster, "writer", "ku1", readOnly=False)
    for namespace, pod, text in (
        ("other", "refused", "'other' may not use 'llama'"),
        ("serving", "writer", "readOnly: true"),
    ):
        cluster.until(lambda: text in cluster.events(namespace, pod), text)  # noqa: B023 - called at once
        cluster.sh(f"kubectl -n {namespace} delete pod {pod}")


def test_a_volume_may_name_an_address(cluster):
    """The sources listen on the loopback address of ku1, whose network its node shares."""
    said, tests = cluster.home / "catalogs.json", REPOSITORY / "tests"
    server = f"TMPDIR=/run PYTHONPATH={tests} {sys.executable} {tests}/heavy/catalog_server.py"
    cluster.on(1, f"{server} </dev/null >{said} 2>{said}.log &")
    cluster.until(lambda: said.exists() and said.read_text().endswith("\n"), "the sources")
    addresses, login = json.loads(said.read_text()).values()
    allowed = addresses | {"oci": addresses["oci"].replace("llama:v1", "*")}
    helm_upgrade(
        cluster,
        namespaces={"serving": [*VALUES["namespaces"]["serving"], *allowed.values()]},
        env=[{"name": name, "value": value} for name, value in login.items()],
    )
    cluster.until(lambda: is_rolled_out(cluster), "the addresses are allowed")
    for scheme, address in (addresses | {"beside": "s3://models/100%/"}).items():
        start_pod(cluster, scheme, "ku1", model=address)
    for scheme in addresses:
        wait_for_pod(cluster, scheme)
        assert f"from {scheme}" in inside(cluster, scheme, "find /model -type f -exec cat {} +").stdout
    cluster.until(
        lambda: "may not use 's3://models/100%'" in cluster.events("serving", "beside"), "a refusal"
    )
    cluster.sh(f"kubectl -n serving delete pods beside {' '.join(addresses)}")


def test_a_strangers_pod_gets_nothing(cluster):
    link = cluster.out("megalfs publish llama/model.bin").split(",")[0]
    oid = link.removeprefix("megalfs:")
    container = {"name": "main", "image": IMAGE, "command": ["sleep", "inf"], "securityContext": RESTRICTED}
    spec = {"nodeName": "ku2", "terminationGracePeriodSeconds": 0, "containers": [container]}
    cluster.apply(
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "eve", "namespace": "other"}, "spec": spec}
    )
    wait_for_pod(cluster, "eve", "other")
    sources = "--peer 10.77.0.11:7427 --tracker http://10.77.0.11:7426"
    pull = f"megalfs --root /tmp/eve pull {link} {sources} --wait-peers 3 -o /tmp/got"
    assert inside(cluster, "eve", f"{pull}; ls /tmp/got", "other", check=False).stderr.endswith(
        "exit code 2\n"
    )
    status = "curl -s --noproxy '*' -o /dev/null -w '%{http_code}' http://10.77.0.11:"
    paths = f"7427/v1/file/{oid}", "7427/metrics", "7426/v1/fleet", f"7426/v1/peers/{oid}"
    assert [cluster.out(status + path) for path in paths] == ["401"] * 4
    assert ":9000 " not in cluster.on(1, "ss -ltun")
    cluster.sh("kubectl -n other delete pod eve")


def test_volumes_survive_a_restart_of_the_plugin(cluster):
    name = node_pods(cluster)["ku2"]["metadata"]["name"]
    cluster.sh(f"kubectl -n megalfs exec {name} -c plugin -- sh -c 'kill 1'")
    cluster.until(
        lambda: any(
            each["restartCount"] for each in node_pods(cluster)["ku2"]["status"]["containerStatuses"]
        ),
        "a restart",
    )
    start_pod(cluster, "d", "ku2")
    wait_for_pod(cluster, "d")
    assert [version_in(cluster, name) for name in "bd"] == ["one", "two"]
    assert len(mounts(cluster, 2)) == 2


def test_an_upgrade_keeps_the_secret_and_the_volumes(cluster):
    secret = cluster.get("-n megalfs secret megalfs")["data"]
    helm_upgrade(cluster, keep=["llama"], settings={"keep_grace": "1s"})
    cluster.until(lambda: is_rolled_out(cluster), "the upgrade")
    assert cluster.get("-n megalfs secret megalfs")["data"] == secret
    assert [cluster.on(node, "cat /srv/models/llama/version") for node in (1, 2)] == ["two", "two"]
    assert [version_in(cluster, name) for name in "abcd"] == ["one", "one", "two", "two"]


def test_a_rollout_works_from_the_publisher(cluster):
    helm_upgrade(cluster, keep=["llama@canary"], settings={"keep_grace": "1s"})
    cluster.until(lambda: is_rolled_out(cluster), "the nodes follow the channel")
    cluster.sh("cp -r llama next; printf three >next/version; megalfs publish next --name llama@canary")
    assert "works on 2 machines" in cluster.sh("megalfs rollout llama@canary --wait 3m").stderr
    assert [cluster.on(node, "cat /srv/models/llama/version") for node in (1, 2)] == ["three", "three"]
    assert [version_in(cluster, name) for name in "ac"] == ["one", "two"]


def test_an_update_stops_at_a_node_that_cannot_get_its_models(cluster):
    helm_upgrade(cluster, keep=["llama"])
    cluster.until(lambda: is_rolled_out(cluster), "the nodes have just passed their probe")
    before = {each["metadata"]["name"] for each in node_pods(cluster).values()}
    helm_upgrade(cluster, keep=["llama"], trustedKeys=[STRANGERS_KEY])

    def failed_probes():
        new = {each["metadata"]["name"] for each in node_pods(cluster).values()} - before
        events = (
            each
            for name in new
            for each in cluster.get(f"-n megalfs events --field-selector involvedObject.name={name}")["items"]
        )
        return sum(
            each.get("count", 1)
            for each in events
            if "Startup probe failed" in each["message"] and "llama" in each["message"]
        )

    cluster.until(lambda: failed_probes() >= 3, "the new node says why it waits")
    assert len(before & {each["metadata"]["name"] for each in node_pods(cluster).values()}) == 1
    helm_upgrade(cluster, keep=["llama"])
    cluster.until(lambda: is_rolled_out(cluster), "the corrected update")


def test_a_publisher_joins_through_a_load_balancer(cluster):
    """The cluster has none. The test gives the Service the address of its own endpoint instead."""
    notes = helm_upgrade(cluster, keep=["llama"], tracker={"loadBalancer": True})
    cluster.until(lambda: is_rolled_out(cluster), "the tracker moves")
    [found] = cluster.get("-n megalfs endpointslices -l kubernetes.io/service-name=megalfs-outside")["items"]
    [address] = [each["addresses"][0] for each in found["endpoints"] if each["conditions"]["ready"]]
    assert [each["port"] for each in found["ports"]] == [7426]
    status = json.dumps({"status": {"loadBalancer": {"ingress": [{"ip": address}]}}})
    cluster.sh(f"kubectl -n megalfs patch service megalfs-outside --subresource status -p '{status}'")
    cluster.sh("megalfs node stop; megalfs config unset trackers")
    join(cluster, notes)
    cluster.until(lambda: "2 of 2 machines have everything" in fleet(cluster), "the fleet")


def test_an_uninstall_leaves_no_mount(cluster):
    cluster.sh("kubectl -n serving delete pods --all")
    cluster.until(lambda: not mounts(cluster, 1) + mounts(cluster, 2), "the volumes are released")
    cluster.sh("helm uninstall megalfs -n megalfs")
    cluster.until(lambda: not cluster.get("-n megalfs pods")["items"], "the pods end")
    cluster.until(
        lambda: (
            not any(
                "/var/lib/kubelet/pods" in cluster.on(node, "cat /proc/self/mountinfo") for node in (1, 2)
            )
        ),
        "no mount is left",
    )
    assert cluster.get("csidrivers")["items"] == []


def apply_file(cluster, text, key=STRANGERS_KEY):
    """Applies a kubernetes.yaml as its header says, without the example pod."""
    text = (
        text.replace("image: megalfs", f"image: {IMAGE}")
        .replace("llama-4-scout", "llama")
        .replace(STRANGERS_KEY, key)
    )
    documents = [each for each in yaml.safe_load_all(text) if each["kind"] != "Pod"]
    cluster.sh("kubectl apply -f -", input=yaml.safe_dump_all(documents))


def test_the_file_replaces_the_one_of_the_first_release(cluster):
    old = subprocess.run(
        ["git", "show", f"{SECOND}:deploy/kubernetes.yaml"], cwd=REPOSITORY, capture_output=True, text=True
    )
    if old.returncode:
        pytest.skip("this clone has no commit of 0.1.0")
    for node in (1, 2):
        cluster.on(node, "rm -rf /srv/models /var/lib/megalfs")
    cluster.sh("kubectl label nodes --all nvidia.com/gpu.present=true")
    key = re.search(r"did:key:\w+", cluster.out("megalfs auth show"))[0]
    tracker = "http://megalfs-tracker.megalfs.svc.cluster.local"
    apply_file(cluster, old.stdout, key)
    cluster.sh(f"megalfs node stop; megalfs config set trackers {tracker}:7427 {tracker}:7426")
    cluster.until(lambda: is_rolled_out(cluster), "the old file runs")
    start_publisher(cluster)
    cluster.sh("megalfs publish next --name llama --reader all")  # the old file gives its nodes no secret
    has = "test -e /srv/models/llama/model.bin && echo yes || :"
    cluster.until(lambda: all(cluster.on(node, has) for node in (1, 2)), "the old nodes have the model")
    inode, exposed = (
        cluster.on(1, each)
        for each in ("stat -Lc %i /srv/models/llama/model.bin", "cat /srv/models/.megalfs/key.pem")
    )

    cluster.sh(
        "kubectl -n megalfs create secret generic megalfs"
        " --from-file=.config/megalfs/cluster-secret --from-literal=read-token=word"
    )
    apply_file(cluster, (REPOSITORY / "deploy/kubernetes.yaml").read_text())
    cluster.until(lambda: is_rolled_out(cluster), "the new file runs")
    assert cluster.on(1, "ls -A /srv/models").split() == [".versions", "llama"]
    assert cluster.on(1, "cat /var/lib/megalfs/*/key.pem") != exposed
    assert cluster.on(1, "stat -Lc %i /srv/models/llama/model.bin") == inode
    assert metric(cluster, "10.77.0.11", "received_bytes_total") < MODEL_BYTES / 10
    start_pod(cluster, "e", "ku1", namespace="megalfs")
    wait_for_pod(cluster, "e", "megalfs")
    assert version_in(cluster, "e", "megalfs") == "three"


def test_helm_takes_over_from_the_file(cluster):
    if not cluster.get("-n megalfs daemonsets")["items"]:
        pytest.skip("the file is not applied")
    helm_upgrade(cluster, "--take-ownership --force-conflicts", existingSecret="megalfs")
    cluster.until(lambda: is_rolled_out(cluster), "the chart runs")
    start_pod(cluster, "f", "ku2")
    wait_for_pod(cluster, "f")
    assert [version_in(cluster, "e", "megalfs"), version_in(cluster, "f")] == ["three", "three"]
