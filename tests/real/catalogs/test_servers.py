"""MinIO, docker-registry, oras and Ollama, on a LAN without a way out."""

import base64
import json
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from random import Random

import catalog_servers as servers
import pytest
from bench_catalogs import UPLOAD
from catalog_servers import IDENTITY, PASSWORD, USER
from machines import MBIT, Lan, Machine, commands_path
from netns import Network, why_not
from pages import made_up_file, type_page
from processes import wait_until
from real import parts
from real.hub.test_other_clients import MAKE_MODEL
from real.isolated import request, wait_for_port
from stand_in_catalogs import files_in
from warm import PATIENT

BUCKETS, REGISTRY, LIBRARY = "s3.example.org", "registry.example.org", "registry.ollama.ai"
TOKENS, PLAIN = f"{REGISTRY}:5001", f"{REGISTRY}:5002"
LLAMA = {"config.json": b"{}"} | {
    name: made_up_file(name, 6_000_000) for name in (f"model-0000{n}-of-00002.safetensors" for n in (1, 2))
}
SHARD_BYTES, MEMBERS = 10 << 20, [f"gpu{n}" for n in range(1, 9)]
SHARDS = [f"model-0000{n}-of-00008.safetensors" for n in range(1, 9)]


@dataclass
class World:
    """`served` has a directory for each model. `environ` has the login of the buckets."""

    lan: Lan
    served: Path
    environ: dict[str, str]

    def push(self, reference: str, directory: str) -> None:
        """All registries have the same repositories, and this one needs no login."""
        self.lan["library"].ok(f"oras push {LIBRARY}/{reference} *", cwd=self.served / directory)


def write(directory: Path, files: dict[str, bytes]) -> None:
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)


def start_servers(lan: Lan, work: Path) -> None:
    registry = parts.need(parts.REGISTRY)
    started = [
        ("buckets", 443, servers.minio(parts.need(parts.MINIO), work)),
        ("library", 443, servers.registry(registry, work, 443)),
        ("registry", 443, servers.registry(registry, work, 443, "basic")),
        ("registry", 5001, servers.registry(registry, work, 5001, "token", REGISTRY)),
        ("registry", 5002, servers.registry(registry, work, 5002, "plain")),
        ("registry", servers.TOKEN_PORT, servers.tokens(work)),
    ]
    for name, _, argv in started:
        lan[name].start(shlex.join(argv))
    for name, port, _ in started:
        lan[name].ok(
            f"curl -sk --retry 60 --retry-all-errors --retry-delay 1 http{'s' * (port != 5002)}://localhost:{port}/"
        )


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    work = tmp_path_factory.mktemp("servers")
    certificate = str(
        servers.write_certificate(work, *(f"DNS:{each}" for each in (BUCKETS, REGISTRY, LIBRARY)))
    )
    environ = {
        "PATH": f"{commands_path()}:{parts.need(parts.ORAS)}:{parts.need(parts.OLLAMA)}", "OLLAMA_NO_CLOUD": "1",
        "SSL_CERT_FILE": certificate, "AWS_CA_BUNDLE": certificate, "AWS_ENDPOINT_URL": f"https://{BUCKETS}",
        "AWS_ACCESS_KEY_ID": USER, "AWS_SECRET_ACCESS_KEY": PASSWORD, "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true", "MEGALFS_HUB_UPSTREAM": "",
    }  # fmt: skip
    with Network(12, MBIT) as network, closing(Lan(tmp_path_factory.mktemp("lan"), network)) as lan:
        for name in ("buckets", "registry", "library", "head", *MEMBERS):
            lan.make(name, environ=environ)
        for alias, name in ((BUCKETS, "buckets"), (REGISTRY, "registry"), (LIBRARY, "library")):
            lan.add(alias, lan[name].host)
        start_servers(lan, work)
        made = World(lan, served := work / "served", environ)
        write(served / "llama", LLAMA)
        write(served / "large", {name: Random(name).randbytes(SHARD_BYTES) for name in SHARDS})
        (served / "one").mkdir()
        subprocess.run(
            [parts.need(parts.GGUF) / "python", "-c", MAKE_MODEL, served / "one/model.gguf"], check=True
        )
        lan["buckets"].ok(shlex.join([sys.executable, "-c", UPLOAD]), cwd=served)
        made.push("team/llama:v1", "llama")
        push_to_ollama(made)
        yield made


def push_to_ollama(world: World) -> None:
    """Ollama makes the model `tiny:1b`, and oras uploads it unchanged."""
    library = world.lan["library"]
    ollama = library.start("ollama serve")
    wait_for_port(library, 11434)
    (library.home / "Modelfile").write_text(f"FROM {world.served}/one/model.gguf\n")
    library.ok("ollama create tiny:1b")
    ollama.stop()
    library.ok(
        f"set -e; cd .ollama/models; for each in blobs/*; do oras blob push {LIBRARY}/library/tiny $each; done;"
        f" oras manifest push {LIBRARY}/library/tiny:1b manifests/{LIBRARY}/library/tiny/1b"
    )


@pytest.fixture
def new(world: World, tmp_path: Path) -> Iterator[Callable[..., Machine]]:
    """Gives a machine an empty home and these settings, until the end of the test."""
    made: list[Machine] = []

    def make(name: str, **settings: str) -> Machine:
        (home := tmp_path / name).mkdir()
        environ = world.environ | {f"MEGALFS_{key.upper()}": value for key, value in settings.items()}
        made.append(Machine(name, world.lan[name].host, home, environ))
        world.lan.machines[name] = made[-1]
        return made[-1]

    yield make
    for machine in made:
        machine.close()
        shutil.rmtree(machine.home)


def log_in(machine: Machine, host: str) -> None:
    machine.ok(f"oras login -u {USER} -p {PASSWORD} {host}")


def start_ollama(machine: Machine) -> None:
    machine.start("ollama serve")
    wait_for_port(machine, 11434)


def test_the_page(world, new):
    first, second, _ = (new(name) for name in MEMBERS[:3])
    log_in(first, REGISTRY)
    log_in(second, REGISTRY)
    start_ollama(first)
    type_page(world.lan, "docs/buckets.md")


def test_each_kind_of_login_at_a_registry(world, new):
    world.push("public/llama:v1", "llama")
    ann = new("gpu1")
    (config := ann.home / ".docker/config.json").parent.mkdir()
    (helper := ann.home / "docker-credential-test").write_text(
        f"""#!/bin/sh\necho '{{"Username": "{USER}", "Secret": "{PASSWORD}"}}'\n"""
    )
    helper.chmod(0o755)
    ann.environ["PATH"] += f":{ann.home}"

    def pull(address: str, settings: object = None) -> int:
        if settings is not None:
            config.write_text(json.dumps(settings))
        done = ann.run(f"rm -rf llama .megalfs; megalfs pull oci://{address}/llama:v1 --no-discover")
        assert files_in(ann.home / "llama") == ({} if done.code else LLAMA), done.err
        assert PASSWORD not in done.err
        return done.code

    wrong = {"auth": base64.b64encode(f"{USER}:wrong".encode()).decode()}
    assert pull(f"{TOKENS}/public", {}) == 0
    for host in (REGISTRY, TOKENS):
        assert pull(f"{host}/team", {}) == pull(f"{host}/team", {"auths": {host: wrong}}) == 7
        log_in(ann, host)
        assert pull(f"{host}/team") == pull(f"{host}/team", {"credHelpers": {host: "test"}}) == 0
    assert pull(f"{TOKENS}/team", {"auths": {TOKENS: {"identitytoken": IDENTITY}}}) == 0
    assert pull(f"{PLAIN}/team") == 5
    ann.environ["MEGALFS_PLAIN_NETWORKS"] = "10.77.0.0/16"
    assert pull(f"{PLAIN}/team") == 0


def test_a_token_is_renewed_during_a_pull(world, new):
    world.push("brief/large:v1", "large")
    ann, tokens = new("gpu1"), world.lan["registry"].started[-1]
    log_in(ann, TOKENS)
    ann.ok(f"megalfs pull oci://{TOKENS}/brief/large:v1 --limit-down 12M")
    assert files_in(ann.home / "large") == files_in(world.served / "large")
    assert tokens.err.count("brief") > 1


def test_an_archive_of_oras_is_refused(world, new):
    world.lan["library"].ok(f"oras push {LIBRARY}/team/packed:v1 llama", cwd=world.served)
    done = (ann := new("gpu1")).run(f"megalfs pull oci://{LIBRARY}/team/packed:v1")
    assert (done.code, "'llama'" in done.err and "is an archive" in done.err) == (10, True)
    assert not (ann.home / "packed").exists()


def test_minio_takes_odd_keys_and_refuses_wrong_logins(world, new):
    files, ann = (
        {"a b+c%20?.txt": b"1", "é": b"", "large+.bin": LLAMA["model-00001-of-00002.safetensors"]},
        new("gpu1"),
    )
    code = "import boto3, glob; [boto3.client('s3').upload_file(n, 'models', n) for n in glob.glob('odd/*')]"
    write(ann.home / "odd", files)
    ann.ok(shlex.join([sys.executable, "-c", code]))
    ann.ok("megalfs pull s3://models/odd -o got")
    assert files_in(ann.home / "got") == files
    assert ann.run("AWS_SECRET_ACCESS_KEY=wrong megalfs pull s3://models/odd/ -o again").code == 7
    assert ann.run(f"megalfs pull https://{BUCKETS}/models/odd/large+.bin").code == 11


def test_an_object_that_minio_replaces_during_a_pull_is_not_stitched(world, new):
    ann, (old, newer, *_) = new("gpu1"), (world.served / "large" / each for each in SHARDS)
    code = "import boto3, sys; boto3.client('s3').upload_file(sys.argv[1], 'models', 'moving/m.bin')"
    upload = shlex.join([sys.executable, "-c", code])
    world.lan["buckets"].ok(f"{upload} {old}")
    pull = ann.start("megalfs pull s3://models/moving/ --json --limit-down 1M")
    wait_until(lambda: any(each.get("bytes_fetched") for each in pull.records), "it reads")
    pull.kill()
    world.lan["buckets"].ok(f"{upload} {newer}")
    ann.ok("megalfs pull s3://models/moving/")
    assert files_in(ann.home / "moving") == {"m.bin": newer.read_bytes()}
    assert not list(ann.home.glob(".*.megalfs-*"))


def cluster(new: Callable[..., Machine], names: list[str], *, has_tracker: bool = True) -> list[Machine]:
    """The last machine is `head`."""
    head = new("head")
    head.ok("megalfs auth new-cluster secret")
    settings = {"cluster_secret": str(head.home / "secret")} | (
        {"trackers": "head:7427"} if has_tracker else {}
    )
    head.environ |= {f"MEGALFS_{key.upper()}": value for key, value in settings.items()}
    if has_tracker:
        head.start("megalfs tracker --root tracker", until="ctrl-c stops")
    return [*(new(name, **settings) for name in names), head]


@pytest.mark.parametrize(
    ("target", "server", "has_tracker"),
    [
        ("s3://models/large/", "buckets", True),
        ("s3://models/large/", "buckets", False),
        (f"oci://{LIBRARY}/team/large:v1", "library", True),
    ],
    ids=["s3", "s3 without a tracker", "oci"],
)
def test_eight_cold_machines_read_one_copy(world, new, target, server, has_tracker):
    world.push("team/large:v1", "large")
    *members, later = cluster(new, MEMBERS, has_tracker=has_tracker)
    source, size = world.lan[server].host, len(SHARDS) * SHARD_BYTES
    before = source.bytes_sent()
    for each in members:
        each.environ |= PATIENT
    for pull in [each.start(f"megalfs pull {target}") for each in members]:
        assert pull.wait().code == 0, pull.err
    print(f"copies: {(source.bytes_sent() - before) / size:.3f}")
    assert source.bytes_sent() - before <= 1.05 * size
    members[0].start("megalfs node start", until="ctrl-c stops")
    before = source.bytes_sent()
    later.ok(f"megalfs pull {target}")
    assert source.bytes_sent() - before < len(SHARDS) * 100_000
    for each in (*members, later):
        each.ok(f"diff -r large {world.served}/large")


def test_members_finish_a_file_whose_only_holder_dies(world, new):
    ann, *others = cluster(new, MEMBERS[:2])
    ann.ok(command := f"megalfs pull s3://models/large/{SHARDS[0]} --json")
    holder = ann.start("megalfs node start --limit-up 2M", until="ctrl-c stops")
    pulls = [each.start(command) for each in others]
    wait_until(
        lambda: all(any(each.get("bytes_fetched") for each in pull.records) for pull in pulls), "they fetch"
    )
    holder.kill()
    for machine, pull in zip(others, pulls, strict=True):
        assert 0 <= pull.wait().records[-1]["bytes_origin"] < SHARD_BYTES
        machine.ok(f"cmp {SHARDS[0]} {world.served}/large/{SHARDS[0]}")


def test_another_machine_takes_over_from_a_dead_reader(world, new):
    ann, bob, _ = cluster(new, MEMBERS[:2])
    slow = ann.start("megalfs pull s3://models/large/ --json --limit-down 100K")
    wait_until(lambda: any(each.get("bytes_fetched") for each in slow.records), "it reads")
    other = bob.start("megalfs pull s3://models/large/ --json")
    left = (len(SHARDS) - 2) * SHARD_BYTES
    wait_until(
        lambda: any(each.get("bytes_fetched") == left for each in other.records), "it leaves two files out"
    )
    slow.kill()
    assert other.wait().code == 0, other.err
    bob.ok(f"diff -r large {world.served}/large")


@pytest.mark.parametrize("is_of_service", [False, True], ids=["own store", "another user's store"])
def test_ollama_runs_a_pulled_model(world, new, is_of_service):
    start_ollama(ann := new("gpu1"))
    if is_of_service:
        shutil.chown(ann.home / ".ollama/models", "nobody")
    assert ("Ollama has stored" in ann.ok("megalfs pull ollama://tiny:1b").err) == is_of_service
    assert "tiny:1b" in ann.ok("ollama list").out
    asked = {"model": "tiny:1b", "prompt": "hi", "stream": False, "options": {"num_predict": 2}}
    assert request(ann, 11434, "POST /api/generate", asked).json()["done"]
    ann.ok("ollama rm tiny:1b")
    ann.ok("megalfs pull ollama://tiny:1b")
    assert "tiny:1b" in ann.ok("ollama list").out
