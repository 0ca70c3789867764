"""`megalfs csi` beside a real node. The client encodes its requests by the numbers in csi.proto of CSI 1.11."""

import json

import grpc
import pytest
from processes import free_port, wait_until

from megalfs.errors import ConfigError, NotAuthorisedError
from megalfs.keep.core.keep import parse_kept_name
from megalfs.keep.csi.rules import check_rules
from megalfs.keep.csi.volumes import NAMESPACE

RULES = {
    "pinned": ["llama@v1"],
    "serving": ["llama*", "hf://acme/*"],
    "team-*": ["embedder", "hf://bert/base/onnx", "s3://models/llama/", "oci://host/team/*"],
}


@pytest.mark.parametrize(
    ("namespace", "name", "is_allowed"),
    [
        ("serving", "llama-4", True),
        ("serving", "hf://acme/model", True),
        ("serving", "hf/acme/model", True),
        ("serving", "hf://acme-evil/model", False),
        ("serving", "embedder", False),
        ("team-a", "embedder", True),
        ("team-a", "hf://bert/base/onnx", True),
        ("team-a", "hf://bert/base", False),
        ("team-a", "s3://models/llama/", True),
        ("team-a", "s3://models/llama-2/", False),
        ("team-a", "oci://host/team/llama:v2", True),
        ("team-a", "oci://host/other/llama:v2", False),
        ("other", "llama", False),
        ("team-a", "embedder@v2", True),
        ("team-a", "embedder@0123456789ab", True),
        ("team-a", "embedder@v2/other", False),
        ("team-a", "embedder-2@v2", False),
        ("pinned", "llama@v1", True),
        ("pinned", "llama@v2", False),
        ("pinned", "llama", False),
    ],
)
def test_a_namespace_may_use_only_its_names(tmp_path, namespace, name, is_allowed):
    (rules := tmp_path / "rules.json").write_text(json.dumps(RULES), encoding="utf-8-sig")
    try:
        check_rules(rules, namespace, parse_kept_name(name))
    except NotAuthorisedError:
        assert not is_allowed
    else:
        assert is_allowed


@pytest.mark.parametrize("text", ["", '{"serving": "llama"}', "[" * 100_000])
def test_damaged_rules_allow_nothing(tmp_path, text):
    (rules := tmp_path / "rules.json").write_text(text)
    with pytest.raises(ConfigError, match="cannot read the rules"):
        check_rules(rules, "serving", "llama")


def field(number, value):
    value = value.encode() if isinstance(value, str) else value
    size = bytes([len(value)]) if len(value) < 128 else bytes([len(value) & 127 | 128, len(value) >> 7])
    return bytes([number << 3 | 2]) + size + value


class Kubelet:
    def __init__(self, megalfs, directory):
        self.megalfs, self.directory = megalfs, directory
        self.channel = grpc.insecure_channel(f"unix://{directory}/plugins_registry/csi.megalfs.dev.sock")

    def call(self, method, request):
        """The status code and the message."""
        try:
            self.channel.unary_unary(f"/csi.v1.Node/{method}")(request, timeout=60, wait_for_ready=True)
        except grpc.RpcError as error:
            return error.code().name, error.details()
        return "OK", ""

    def publish(self, volume, name, *, namespace="serving", is_read_only=True):
        pairs = (
            field(8, field(1, key) + field(2, value))
            for key, value in (("name", name), (NAMESPACE, namespace))
        )
        head = field(1, volume) + field(4, str(self.directory / volume)) + bytes([6 << 3, is_read_only])
        return self.call("NodePublishVolume", head + b"".join(pairs))

    def unpublish(self, volume):
        return self.call("NodeUnpublishVolume", field(1, volume) + field(2, str(self.directory / volume)))

    def kept(self, volume):
        return [each["name"] for each in self.megalfs.ok("keep", "--as", volume, "--json").records]


@pytest.fixture
def kubelet(megalfs, tmp_path_factory):
    directory = tmp_path_factory.mktemp("k")  # a socket's path has at most 107 bytes
    (directory / "plugins_registry").mkdir()
    (directory / "rules.json").write_text(json.dumps(RULES))
    megalfs.environ |= {
        "MEGALFS_LISTEN": f"127.0.0.1:{free_port()}",
        "MEGALFS_KEEP_DIR": str(directory / "models"),
    }
    (megalfs.directory / "llama").mkdir()
    (megalfs.directory / "llama" / "weights").write_bytes(b"one")
    megalfs.ok("publish", "llama", "--name", "llama", "--label", "v1")
    megalfs.serve("node", "start", "--addr", "127.0.0.1:0", listen=megalfs.environ["MEGALFS_LISTEN"])
    words = (
        "csi",
        directory / "rules.json",
        "--node-name",
        "gpu1",
        "--kubelet-dir",
        directory,
        "--grace",
        "1s",
    )
    megalfs.start(*words)
    made = Kubelet(megalfs, directory)
    with made.channel:
        yield made


def test_a_refused_volume_gets_no_subscription(kubelet):
    assert kubelet.publish("a", "llama", namespace="other")[0] == "PERMISSION_DENIED"
    assert kubelet.publish("a", "llama", is_read_only=False)[0] == "INVALID_ARGUMENT"
    assert kubelet.publish("a", "llama/../../x")[0] == "INVALID_ARGUMENT"
    assert kubelet.publish("a", "")[0] == "INVALID_ARGUMENT"
    assert kubelet.kept("a") == []
    assert kubelet.unpublish("a") == ("OK", "")


def test_a_writable_model_is_not_mounted_and_its_subscription_expires(kubelet):
    code, text = kubelet.publish("a", "llama")
    assert (code, "pods could too" in text) == ("UNAVAILABLE", True)
    assert not (kubelet.directory / "a").exists()
    wait_until(lambda: not kubelet.kept("a"), "the subscription expires")


def test_the_reason_for_a_failure_reaches_the_kubelet(kubelet):
    code, text = kubelet.publish("a", "llama-5")
    assert (code, text.partition(":")[0]) == ("UNAVAILABLE", "llama-5")
    assert "looking for" not in text


def test_a_volume_gets_the_version_that_its_revision_names(kubelet, megalfs):
    [first] = megalfs.ok("versions", "llama", "--json").records
    (megalfs.directory / "newer").mkdir()
    (megalfs.directory / "newer" / "weights").write_bytes(b"two")
    megalfs.ok("publish", "newer", "--name", "llama")
    for volume, revision in (("a", "v1"), ("b", first["oid"][:12])):
        text = kubelet.publish(volume, f"llama@{revision}")[1]  # only a read-only model would be mounted
        assert "pods could too" in text
        [path] = (kubelet.directory / "models" / ".versions" / f"llama@{revision}").glob("*/weights")
        assert (path.read_bytes(), str(path.parent) in text) == (b"one", True)
    assert "no version of 'llama' begins with 0000000" in kubelet.publish("c", "llama@0000000")[1]
    assert "llama@v2 is not published" in kubelet.publish("d", "llama@v2")[1]
