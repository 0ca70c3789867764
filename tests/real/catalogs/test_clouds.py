"""Azurite, an emulator of Cloud Storage, and docker-registry as a pull-through cache, on a LAN without a way out."""

import base64
import json
import os
import shlex
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from random import Random

import catalog_servers as servers
import pytest
from machines import Lan, Machine, commands_path
from processes import REPOSITORY
from real import parts
from real.isolated import inside, isolated, new_user  # noqa: F401 - fixtures
from stand_in_catalogs import USER, files_in, open_source

SHARD_BYTES = 6 << 20
LLAMA = {
    "config.json": b"{}",
    "a b+c%20?.txt": b"1",
    "sub/é": b"",
    "model.safetensors": Random(1).randbytes(SHARD_BYTES),
}
ACCOUNT, KEY = "tester", base64.b64encode(b"a fixed key").decode()
AZURE, GOOGLE = f"https://server:10000/{ACCOUNT}", "http://server:9023"
CONNECTION = f"AccountName={ACCOUNT};AccountKey={KEY};BlobEndpoint={AZURE}"
LOGINS = {
    "az": {"AZURE_STORAGE_CONNECTION_STRING": CONNECTION},
    "gs": {"STORAGE_EMULATOR_HOST": GOOGLE, "NO_GCE_CHECK": "true"},
}
UPLOAD = """
import glob, os
from azure.storage.blob import ContainerClient, generate_container_sas
from google.cloud.storage import Client

container = ContainerClient.from_connection_string(os.environ["AZURE_STORAGE_CONNECTION_STRING"], "models")
container.create_container()
bucket = Client(project="test").create_bucket("models")
for key in filter(os.path.isfile, glob.glob("llama/**", recursive=True)):
    container.upload_blob(key, content := open(key, "rb").read())
    bucket.blob(key).upload_from_string(content)
container.upload_blob("llama/folder", b"", metadata={"hdi_isfolder": "true"})
key = container.credential.account_key
print(generate_container_sas(container.credential.account_name, "models", key, permission="rl", expiry="2999-01-01"))
"""


@dataclass
class Clouds:
    """`trust` makes a machine trust the servers' certificate."""

    server: Machine
    work: Path
    trust: dict[str, str]
    sas: str = ""


@pytest.fixture(scope="module")
def clouds(isolated: Lan, tmp_path_factory: pytest.TempPathFactory) -> Clouds:  # noqa: F811
    work, server = tmp_path_factory.mktemp("clouds"), isolated["server"]
    certificate = servers.write_certificate(work, "DNS:server")
    made = Clouds(server, work, {"SSL_CERT_FILE": str(certificate), "REQUESTS_CA_BUNDLE": str(certificate)})
    server.environ |= made.trust | LOGINS["az"] | LOGINS["gs"] | {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{KEY}"}
    server.start(
        f"{parts.need(parts.AZURITE)}/azurite-blob --blobHost 0.0.0.0 --inMemoryPersistence --silent --oauth basic"
        f" --cert {certificate} --key {work}/private.key --disableTelemetry --disableProductStyleUrl"
        " --skipApiVersionCheck"
    )
    server.start(f"{parts.need(parts.CLOUD_STORAGE)}/gcp-storage-emulator start -H 0.0.0.0 --port 9023 -M -q")
    for url in (AZURE, GOOGLE):
        wait_for(server, url)
    for name, content in LLAMA.items():
        (work / "llama" / name).parent.mkdir(parents=True, exist_ok=True)
        (work / "llama" / name).write_bytes(content)
    made.sas = server.ok(shlex.join([sys.executable, "-c", UPLOAD]), cwd=work).out.strip()
    return made


def wait_for(machine: Machine, url: str) -> None:
    machine.ok(f"curl -sk --retry 60 --retry-all-errors --retry-delay 1 {url}")


def program(machine: Machine, name: str, output: str) -> None:
    """Stands in for a cloud's own tool, after its login."""
    (path := machine.home / name).write_text(f"#!/bin/sh\necho {shlex.quote(output)}\n")
    path.chmod(0o755)
    machine.environ["PATH"] = f"{machine.home}:{commands_path()}"


@pytest.mark.parametrize("scheme", LOGINS)
def test_a_cluster_reads_one_copy_of_a_bucket_and_keeps_it(clouds, new_user, scheme):  # noqa: F811
    ann, bob = (new_user(name, catalogs=f"{scheme}://models") for name in ("ann", "bob"))
    for each in (ann, bob):
        each.environ |= clouds.trust | LOGINS[scheme]
    (bob.home / "ticket").write_text(ann.ok("megalfs cluster init").out)
    bob.ok("megalfs cluster join ticket")
    before = clouds.server.host.bytes_sent()
    ann.ok(f"megalfs pull {scheme}://models/llama")
    ann.start("megalfs node start", until="ctrl-c stops")
    bob.ok(f"megalfs pull {scheme}://models/llama/")
    assert files_in(ann.home / "llama") == files_in(bob.home / "llama") == LLAMA
    assert clouds.server.host.bytes_sent() - before < 1.2 * SHARD_BYTES
    assert bob.ok(f"megalfs pull '{scheme}://models/llama/a b+c%20?.txt' -o -").out == "1"
    kept = ann.ok(f"megalfs keep {scheme}://models/llama/config.json").out.strip()
    assert files_in(Path(kept)) == {"config.json": b"{}"}
    assert bob.run(f"megalfs pull {scheme}://missing/llama/").code == 3


def test_each_kind_of_login_at_azure(clouds, new_user):  # noqa: F811
    ann = new_user("ann")
    ann.environ |= clouds.trust | {"AZURE_STORAGE_SERVICE_ENDPOINT": AZURE}

    def pull(**variables: str) -> tuple[int, str]:
        given = " ".join(
            f"AZURE_STORAGE_{name.upper()}={shlex.quote(text)}" for name, text in variables.items()
        )
        done = ann.run(f"rm -rf llama .megalfs; {given} megalfs pull az://models/llama/ --no-discover")
        assert files_in(ann.home / "llama") == ({} if done.code else LLAMA), done.err
        assert not any(each in done.err for each in (KEY, "sig="))
        return done.code, done.err

    code, said = pull(sas_token=clouds.sas.replace("sp=rl", "sp=rwl"))
    assert (code, "az://models/llama/ refused: Server failed to authenticate" in said) == (7, True), said
    assert pull(sas_token=clouds.sas)[0] == 0
    claims = {"aud": "https://storage.azure.com", "iss": "https://sts.windows.net/t/"}
    pieces = {"alg": "none"}, claims | {"iat": 1, "nbf": 1, "exp": 1 << 32}
    token = b".".join(
        base64.urlsafe_b64encode(json.dumps(each).encode()).rstrip(b"=") for each in pieces
    ).decode()
    program(ann, "az", json.dumps({"accessToken": f"{token}.", "expires_on": 1 << 32}))
    assert pull()[0] == 0
    (ann.home / "az").unlink()
    (ann.home / ".azure").mkdir(exist_ok=True)
    (ann.home / ".azure/config").write_text(f"[storage]\naccount = {ACCOUNT}\nkey = {KEY}\n")
    assert pull()[0] == 0


def test_each_kind_of_login_at_google(clouds, new_user, tmp_path):  # noqa: F811
    """The emulator checks no login, so the stand-in serves."""
    ann = new_user("ann")
    with ExitStack() as stack:
        source = inside(ann, lambda: stack.enter_context(open_source("gs", tmp_path / "source")))
        source.put({"a": b"1"})
        server, pull = (
            f"http://{source.server.host}",
            "rm -rf llama .megalfs; megalfs pull gs://models/llama/",
        )
        ann.environ |= {
            "API_ENDPOINT_OVERRIDE": server,
            "NO_GCE_CHECK": "true",
            "CLOUDSDK_CONFIG": str(ann.home),
        }
        assert ann.run(pull).code == 7
        program(ann, "gcloud", USER)
        (ann.home / "credentials.db").touch()
        ann.ok(pull)
        program(ann, "gcloud", "wrong")
        account = {
            "type": "service_account",
            "client_email": "a@example.org",
            "token_uri": server,
            "project_id": "p",
        }
        account["private_key"] = (clouds.work / "private.key").read_text()
        (ann.home / "key.json").write_text(json.dumps(account))
        source.server.refuse = lambda url, _: None if "userProject=p" in url else (400, b"")
        ann.ok(f"export GOOGLE_APPLICATION_CREDENTIALS=key.json MEGALFS_REQUESTER_PAYS=gs://models; {pull}")
        assert files_in(ann.home / "llama") == {"a": b"1"}


@pytest.mark.parametrize("scheme", LOGINS)
def test_the_contract_of_all_schemes_holds(isolated, scheme):  # noqa: F811
    enter = ["ip", "netns", "exec", isolated["eve"].host.name]
    done = subprocess.run(
        [*enter, sys.executable, "-m", "pytest", "-qx", "--tb=short", "tests/catalogs/test_contract.py"],
        cwd=REPOSITORY,
        env=os.environ | {"CONTRACT_SCHEMES": scheme},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_pull_through_cache_sends_a_blob_that_it_lacks(clouds, new_user):  # noqa: F811
    server, programs = clouds.server, parts.need(parts.REGISTRY)
    server.start(shlex.join(servers.registry(programs, clouds.work, 443)))
    wait_for(server, "https://server/")
    server.start(shlex.join(servers.cache(programs, clouds.work, 5000, "https://server")))
    wait_for(server, "https://server:5000/")
    names = ("model.safetensors", "config.json")
    server.ok(
        f"{parts.need(parts.ORAS)}/oras push server:443/team/llama:v1 {' '.join(names)}",
        cwd=clouds.work / "llama",
    )
    for name in ("ann", "bob"):  # the second one finds the blob in the cache
        user = new_user(name)
        user.environ |= clouds.trust
        user.ok("megalfs pull oci://server:5000/team/llama:v1")
        assert files_in(user.home / "llama") == {each: LLAMA[each] for each in names}
