"""Settings: precedence, refusal of what is unknown, and the default file that shows every key."""

import ast
import hashlib
import re
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest
from processes import Megalfs, ask

from megalfs.cli.settings_file import change_settings
from megalfs.config import KEYS, Settings, config_files, load
from megalfs.config.units import parse_bytes, parse_duration, parse_rate
from megalfs.config.writing import written
from megalfs.engine.net.peer.cluster import read_secrets
from megalfs.errors import ConfigError
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.node_key import NodeKey

CONFIGS = Path(__file__).parents[2] / "configs"
KEY = NodeKey(bytes(range(32)))


def _write(path: Path, text: str) -> Path:
    path.write_text(text, encoding="utf-8")
    return path


def test_the_default_file_is_what_config_show_writes() -> None:
    text = (CONFIGS / "node.toml").read_text(encoding="utf-8")
    assert text == written(Settings()), "megalfs config show --defaults > configs/node.toml"
    assert list(tomllib.loads(text)) == list(Settings.__struct_fields__) == list(KEYS)
    assert load(flags={}, environ={}, files=[CONFIGS / "node.toml"]) == Settings()


def test_every_value_is_written_as_it_is_read(tmp_path: Path) -> None:
    environ = {
        "MEGALFS_LISTEN": "[::1]:7427", "MEGALFS_PEERS": "a:1 b:2", "MEGALFS_TRUSTED_KEYS": str(KEY),
        "MEGALFS_LIMIT_UP": "1.5GiB", "MEGALFS_LIMIT_DOWN": "1", "MEGALFS_SYNC_LFS_BYTES_MAX": "0",
        "MEGALFS_GOSSIP_SEEN_S": "90m", "MEGALFS_SYNC_INTERVAL_S": "250ms", "MEGALFS_GOSSIP_TTL": "3",
        "MEGALFS_DISCOVER": "no", "MEGALFS_TLS_CERT": '/a "b" \\ c', "MEGALFS_LINK": "hard",
    }  # fmt: skip
    found = load(flags={}, environ=environ, files=[])
    assert load(flags={}, environ={}, files=[_write(tmp_path / "x.toml", written(found))]) == found


def test_every_key_has_a_reader() -> None:
    read = {
        node.attr
        for path in (CONFIGS.parent / "megalfs").rglob("*.py")
        if "settings" in (source := path.read_text(encoding="utf-8"))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute)
        and isinstance(owner := getattr(node.value, "func", node.value), ast.Name | ast.Attribute)
        and (owner.id if isinstance(owner, ast.Name) else owner.attr).endswith("settings")
    }
    sources = {"peers", "trackers", "origins", "trusted_keys"}  # by `Settings.sources`
    assert not KEYS.keys() - read - sources, "settings that nothing reads"


def test_config_show_lists_each_value_with_its_source(megalfs: Megalfs, tmp_path: Path) -> None:
    home = tmp_path / "home"
    file = home / "megalfs" / "config.toml"
    file.parent.mkdir(parents=True)
    file.write_text('rack = "r1"\nzone = "z1"', encoding="utf-8")
    megalfs.environ |= {"XDG_CONFIG_HOME": str(home), "MEGALFS_ZONE": "z2", "MEGALFS_LIMTUP": "1"}
    shown = megalfs.run("config", "show", "--limit-up", "5M")
    lines = shown.out.splitlines()
    for line in (
        f'rack = "r1"  # {file}',
        'zone = "z2"  # MEGALFS_ZONE',
        'limit_up = "5MB"  # flag',
        'host = ""  # default',
    ):
        assert line in lines
    assert "MEGALFS_LIMTUP is not a setting, and has no effect" in shown.err
    assert load(flags={}, environ={}, files=[_write(tmp_path / "again.toml", shown.out)]).zone == "z2"
    assert megalfs.run("config", "show", "--defaults").out == written(Settings())


def test_a_pull_obeys_settings_like_flags(new_node: Callable[[str], Megalfs]) -> None:
    seeder, node = new_node("seeder"), new_node("node")
    (seeder.directory / "a.bin").write_bytes(bytes(100_000))
    running = seeder.serve("seed", "a.bin", "--listen", "127.0.0.1:0")
    node.environ |= {"MEGALFS_SHARE": "false", "MEGALFS_LINK": "hard", "MEGALFS_PEERS": running.address}
    oid = str(running.records[0]["oid"])
    first = node.run("pull", oid, "-o", "first", "--linger", "1h")  # --linger applies only with sharing
    assert first.code == 0, first.err
    assert node.run("pull", oid, "-o", "second").code == 0
    assert (node.directory / "first").samefile(node.directory / "second")


def test_settings_that_the_pages_show_are_right(tmp_path: Path) -> None:
    shown = [
        block
        for page in (CONFIGS.parent / "docs").rglob("*.md")
        for block in re.findall(r"```toml\n(.*?)```", page.read_text(encoding="utf-8"), re.DOTALL)
    ]
    assert shown
    for block in shown:
        text = block.replace("did:key:z6Mk...", "did:key:z6MkvzigEXS3hLQEtP2bmc9qZh6YhUJJJypDfXZKquQyz5jQ")
        load(flags={}, environ={}, files=[_write(tmp_path / "shown.toml", text)])


@pytest.mark.parametrize("name", ["seeder.toml", "lan.toml"])
def test_example_files_load_and_set_only_non_default_values(name: str) -> None:
    path = CONFIGS / name
    changed = load(flags={}, environ={}, files=[path])
    for key in tomllib.loads(path.read_text(encoding="utf-8")):
        assert getattr(changed, key) != getattr(Settings(), key)


def test_a_flag_beats_the_environment_beats_the_user_beats_the_system(tmp_path: Path) -> None:
    user = _write(tmp_path / "user.toml", 'limit_up = "2M"\nrack = "user"\nzone = "user"')
    system = _write(
        tmp_path / "system.toml", 'limit_up = "1M"\nrack = "system"\nzone = "system"\nhost = "system"'
    )
    environ = {"MEGALFS_LIMIT_UP": "3M", "MEGALFS_RACK": "environ", "MEGALFS_ROOT": "/nowhere"}
    found = load(flags={"limit_up": 4_000_000, "limit_down": None}, environ=environ, files=[user, system])
    assert (found.limit_up, found.rack, found.zone, found.host) == (4_000_000, "environ", "user", "system")
    assert found.limit_down is None


def test_values_become_types() -> None:
    environ = {
        "MEGALFS_LISTEN": "[::1]:7427", "MEGALFS_PEERS": "a:1, b:2",
        "MEGALFS_TRUSTED_KEYS": f"{KEY} {KEY.peer_id}",
        "MEGALFS_DISCOVER": "off", "MEGALFS_UPLOAD_SLOTS": "9", "MEGALFS_SYNC_INTERVAL_S": "2m",
    }  # fmt: skip
    found = load(flags={}, environ=environ, files=[])
    assert found.listen == HostPort("::1", 7427)
    assert found.peers == (HostPort("a", 1), HostPort("b", 2))
    assert found.trusted_keys == {KEY}
    assert (found.discover, found.upload_slots, found.sync_interval_s) == (False, 9, 120.0)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("limt_up = 1", "unknown key 'limt_up'"),
        ("[node]\nlisten = ''", "unknown key 'node'"),
        ('limit_up = "fast"', "limit_up: not a size: 'fast'"),
        ('limit_up = "0"', "limit_up: a rate must be above 0"),
        ("limit_up = true", "limit_up: text is expected"),
        ("connections_max = 0", "connections_max: a number from 1"),
        ('proof = "never"', "proof: one of auto, always"),
        ('trackers = ["ftp://x/"]', "trackers: not a usable http(s) URL"),
        ('trackers = [["http://x/"]]', "trackers: text is expected"),
        ('trusted_keys = ["did:key:zzz"]', "trusted_keys: not an Ed25519 key"),
        ('zone = "a b"', "zone: a word of letters"),
        ("listen = ", "Invalid value"),
    ],
)
def test_a_bad_file_is_one_line_that_names_file_and_key(tmp_path: Path, text: str, said: str) -> None:
    path = _write(tmp_path / "config.toml", text)
    with pytest.raises(ConfigError) as caught:
        load(flags={}, environ={}, files=[path])
    assert str(caught.value).startswith(f"{path}: ")
    assert said in str(caught.value)
    assert "\n" not in str(caught.value)
    assert caught.value.exit_code == 2


def test_a_bad_variable_is_named() -> None:
    with pytest.raises(ConfigError, match=r"\AMEGALFS_SHARE: true or false is expected, not 'maybe'"):
        load(flags={}, environ={"MEGALFS_SHARE": "maybe"}, files=[])


def test_a_file_that_is_a_directory_or_not_utf8_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read"):
        load(flags={}, environ={}, files=[tmp_path])
    for encoding, said in (("latin-1", "x is not UTF-8"), ("utf-16", "UTF-16"), ("utf-16-le", "UTF-16")):
        (tmp_path / "x").write_text('keep_hook = "é"', encoding)
        with pytest.raises(ConfigError, match=said):
            load(flags={}, environ={}, files=[tmp_path / "x"])


def test_locations_of_the_settings_files() -> None:
    assert config_files({"XDG_CONFIG_HOME": "/x"})[0] == Path("/x/megalfs/config.toml")
    assert config_files({"HOME": "/h"}) == (
        Path("/h/.config/megalfs/config.toml"),
        Path("/etc/megalfs/config.toml"),
    )
    assert config_files({"XDG_CONFIG_HOME": "relative", "HOME": "/h"})[0] == Path(
        "/h/.config/megalfs/config.toml"
    )


@pytest.mark.parametrize(
    ("text", "size"),
    [("0", 0), ("200M", 200_000_000), ("200MB/s", 200_000_000), ("1.5GiB", 3 << 29), ("64KiB", 65536),
     ("64ki", 65536), ("1 TB", 10**12), ("7", 7), ("9B", 9)],
)  # fmt: skip
def test_sizes(text: str, size: int) -> None:
    assert parse_bytes(text) == size


@pytest.mark.parametrize("text", ["100Mb", "100mb", "100 Mbit/s", "100Mbps", "100Mb/s"])
def test_a_rate_in_bits_is_refused_with_both_spellings(text: str) -> None:
    with pytest.raises(ConfigError, match=r"write 12\.5MB for so many bits, or 100MB for bytes"):
        parse_rate(text)


@pytest.mark.parametrize(
    "text", ["", "M", "-1", "1e9", "1.5.5G", "1X", "1 000", "9999999P", "0x10", "1G1", "nan"]
)
def test_sizes_refused(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_rate(text)


@pytest.mark.parametrize(
    ("text", "seconds"), [("250ms", 0.25), ("30", 30), ("5m", 300), ("2h", 7200), ("1.5d", 129600)]
)
def test_durations(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "s", "-1s", "1w", "999999999d", "inf", "1m30s"])
def test_durations_refused(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_duration(text)


def test_a_key_of_a_newer_version_is_only_a_warning(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text('keep_schedule = "nightly"\nrack = "r1"\n')
    with pytest.warns(UserWarning, match="'keep_schedule' is ignored"):
        assert load(flags={}, environ={}, files=[tmp_path / "config.toml"]).rack == "r1"


def test_2000_names_can_be_kept_and_the_limit_is_named() -> None:
    assert len(load(flags={}, environ={"MEGALFS_KEEP": "m " * 2000}, files=[]).keep) == 2000
    with pytest.raises(ConfigError, match="5000 entries; the limit is 4096"):
        load(flags={}, environ={"MEGALFS_KEEP": "m " * 5000}, files=[])


@pytest.mark.parametrize("key", ["cluster_secret", "read_token", "bitcoin_cookie"])
def test_a_secret_in_place_of_its_file_is_not_shown(megalfs: Megalfs, key: str) -> None:
    megalfs.environ[f"MEGALFS_{key.upper()}"] = "5ec2e7" * 8
    done = megalfs.run("config", "show")
    assert done.code == ConfigError.exit_code
    assert key in done.err.lower()
    assert "5ec2e7" not in done.err + done.out


def test_a_cluster_secret_may_have_a_byte_order_mark(tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(f"{'ab' * 32}\r\n".encode("utf-8-sig"))
    assert read_secrets(str(tmp_path / "secret")) == (b"\xab" * 32,)


@pytest.mark.parametrize(
    "text", ["peers = " + "[" * 5000, "a = " + "{a=" * 5000, "a." * 400_000 + "a = 1", "a = " + "9" * 5000],
    ids=["lists", "tables", "keys", "digits"],
)  # fmt: skip
def test_a_file_that_would_exhaust_the_parser_is_refused(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError, match=r"nested too deeply|digits"):
        load(flags={}, environ={}, files=[_write(tmp_path / "config.toml", text)])


def test_a_node_warns_of_mistyped_variables(megalfs: Megalfs) -> None:
    mistyped = {"MEGALFS_LIMTUP": "1M", "MEGALFS_limit_up": "1M"}
    megalfs.environ |= mistyped | {"MEGALFS_TRACKER_SERVICE_HOST": "a", "MEGALFS_PORT": "tcp://a:1"}
    said = megalfs.serve("node", "start").err
    assert re.findall(r"(\w+) is not a setting.*MEGALFS_LIMIT_UP", said) == list(mistyped)
    assert not re.search("SERVICE_HOST|MEGALFS_PORT", said)


@pytest.mark.parametrize("name", ["private", "allow", "allowed_readers", "Public", "bind"])
def test_an_unknown_setting_that_was_meant_to_keep_others_out_is_refused(tmp_path: Path, name: str) -> None:
    with pytest.raises(ConfigError, match=f"unknown key '{name}'"):
        load(flags={}, environ={}, files=[_write(tmp_path / "config.toml", f"{name} = true")])
    with pytest.raises(ConfigError, match="is not a setting"):
        load(flags={}, environ={f"MEGALFS_{name.upper()}": "1"}, files=[])


@pytest.mark.parametrize("empty", ["", " ", ","])
def test_an_empty_variable_opens_nothing(tmp_path: Path, empty: str) -> None:
    text = f'allow_keys = ["{KEY}"]\ntrusted_keys = ["{KEY}"]\ncluster_secret = "/secret"\n'
    text += 'listen = "127.0.0.1:1"\naddr = "127.0.0.1:2"\nsocks = "127.0.0.1:3"'
    files = [_write(tmp_path / "config.toml", text)]
    environ = {f"MEGALFS_{name.upper()}": empty for name in tomllib.loads(text)}
    assert load(flags={}, environ=environ, files=files) == load(flags={}, environ={}, files=files)


@pytest.mark.parametrize(
    "value",
    ["me:hunter2@host:1", "host:1080:me:hunter2", "ftp://me:hunter2 x@host/", "hunter2@", "x/?key=hunter2"],
)
def test_no_error_repeats_a_password(value: str) -> None:
    refused = 0
    for name in KEYS:
        try:
            load(flags={}, environ={f"MEGALFS_{name.upper()}": value}, files=[])
        except ConfigError as error:
            refused += 1
            assert "hunter2" not in f"{error} {error.hint}", name  # noqa: PT017 - some keys accept the value
    assert refused > 50


# `config set`.

COMMENTED = f"""\
# ours
limit_up = "1M"  # the uplink is slow
trusted_keys = [
    "{KEY}",  # Ann
]
keep_schedule = "nightly"
"""


def _users_file(megalfs: Megalfs) -> Path:
    (path := config_files(megalfs.environ)[0]).parent.mkdir(parents=True, exist_ok=True)
    return path


@pytest.mark.parametrize(("encoding", "end"), [("utf-8", "\n"), ("utf-8-sig", "\r\n")])
def test_a_change_keeps_the_rest_of_the_file(tmp_path: Path, encoding: str, end: str) -> None:
    (real := tmp_path / "dotfile").write_bytes(COMMENTED.replace("\n", end).encode(encoding))
    real.chmod(0o640)
    (path := tmp_path / "config.toml").symlink_to(real)
    other = str(NodeKey(bytes(32)))
    change_settings(path, {"limit_up": "2GiB", "trusted_keys": [str(KEY), other], "share": "no"})
    expected = (
        COMMENTED.replace("1M", "2GiB").replace("# Ann\n", f'# Ann\n    "{other}",\n') + "share = false\n"
    )
    assert real.read_bytes().decode() == expected.replace("\n", end)
    assert (path.is_symlink(), real.stat().st_mode & 0o777) == (True, 0o640)


def test_config_set_takes_values_as_people_type_them(megalfs: Megalfs) -> None:
    hook = 'echo "a\\b" # \U0001f600\nrack = "x"'
    for words in (
        ["limit-up=200M"],
        ["hub_upstream", ""],
        ["keep_hook", hook],
        ["hub_caches", "/my models", "/b"],
        ["trackers", '["http://a:1", "http://b:1"]'],
        ["trackers", "--add", "c:1,a:1"],
        ["--remove", "trackers", "b:1"],
    ):
        megalfs.ok("config", "set", *words)
    megalfs.ok("config", "unset", "limit_up")
    expected = Settings(
        hub_upstream=None,
        keep_hook=hook,
        hub_caches=("/my models", "/b"),
        trackers=("http://a:1", "http://c:1"),
    )
    assert load(flags={}, environ={}, files=[_users_file(megalfs)]) == expected


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["limt_up", "1M"], "did you mean limit_up"),
        (["limit_up", "fast"], "limit_up: not a size"),
        (["limit_up", "1M", "2M"], "one value"),
        (["trusted_keys", ""], "is empty"),
        (["trusted_keys"], "VALUE"),
        (["rack", "--add", "r"], "not a list"),
        (["keep", ".hidden"], "keep: "),
    ],
)
def test_a_refused_change_leaves_the_file(megalfs: Megalfs, words: list[str], said: str) -> None:
    path = _write(_users_file(megalfs), COMMENTED)
    done = megalfs.run("config", "set", *words)
    assert (done.code, path.read_text()) == (ConfigError.exit_code, COMMENTED)
    assert said in done.err


def test_a_node_does_not_start_with_an_invalid_kept_name(megalfs: Megalfs) -> None:
    megalfs.environ["MEGALFS_KEEP"] = "https://me:hunter2@host/x"
    done = megalfs.run("node", "start", "--listen", "127.0.0.1:0")
    assert done.code == ConfigError.exit_code
    assert "MEGALFS_KEEP" in done.err
    assert "hunter2" not in done.err


def test_config_set_names_a_variable_that_overrides_the_file(megalfs: Megalfs) -> None:
    megalfs.environ["MEGALFS_RACK"] = "r1"
    assert "MEGALFS_RACK overrides it" in megalfs.ok("config", "set", "rack", "r2").err


def test_node_reload_applies_the_file_and_reports_the_result(megalfs: Megalfs) -> None:
    node = megalfs.serve("node", "start")
    assert "megalfs node reload" in megalfs.ok("config", "set", "allow_keys", KEY).err
    assert "restart" in megalfs.ok("config", "set", "rack", "r1").err
    assert ask(node.address, "/v1/names").status == 200
    assert megalfs.ok("--json", "node", "reload").records == [
        {"changed": ["allow_keys"], "need_restart": ["rack"]}
    ]
    assert ask(node.address, "/v1/names").status == 401
    _write(_users_file(megalfs), "allow_keys = [")
    refused = megalfs.run("node", "reload")
    assert refused.code == ConfigError.exit_code
    assert "the node keeps its settings" in refused.err
    _write(path := _users_file(megalfs), 'keep = [".hidden"]')
    assert f"{path}: keep: " in megalfs.run("node", "reload").err
    _write(_users_file(megalfs), f'allow_keys = ["{KEY}"]')
    megalfs.ok("config", "unset", "allow_keys")
    megalfs.ok("node", "reload")
    assert ask(node.address, "/v1/names").status == 200


def test_allow_keys_may_admit_the_cluster_alone(new_node, tmp_path):
    owner, member, stranger = map(new_node, ("owner", "member", "stranger"))
    owner.ok("auth", "new-cluster", tmp_path / "secret")
    for each in (owner, member):
        each.ok("config", "set", "cluster_secret", tmp_path / "secret")
    owner.ok("config", "set", "allow_keys", "cluster")
    assert 'allow_keys = ["cluster"]' in owner.ok("config", "show").out
    (tmp_path / "file").write_bytes(content := b"weights")
    pull = (
        "pull",
        hashlib.sha256(content).hexdigest(),
        "--peer",
        owner.seed(tmp_path / "file").address,
        "-o",
        "got",
    )
    member.ok(*pull)
    assert stranger.run(*pull, "--wait-peers", "1").code
    assert [(each.directory / "got").exists() for each in (member, stranger)] == [True, False]
