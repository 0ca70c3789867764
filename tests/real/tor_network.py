"""A Tor network on the loopback of one machine: an authority, five relays, and a client with an onion service."""

from collections.abc import Callable

from machines import Machine
from processes import Running, wait_until
from real.parts import TOR, need

SOCKS = "127.0.0.1:9050"
_COMMON = """\
TestingTorNetwork 1
UseDefaultFallbackDirs 0
DirAuthority auth orport=5000 no-v2 v3ident={identity} 127.0.0.1:7000 {fingerprint}
DataDirectory {name}
Nickname {name}
Address 127.0.0.1
GeoIPFile
GeoIPv6File
AssumeReachable 1
TestingV3AuthInitialVotingInterval 10
TestingV3AuthInitialVoteDelay 2
TestingV3AuthInitialDistDelay 2
V3AuthVotingInterval 20
V3AuthVoteDelay 4
V3AuthDistDelay 4
TestingDirAuthVoteGuard *
TestingDirAuthVoteExit *
TestingDirAuthVoteHSDir *
UseEntryGuards 0
LearnCircuitBuildTimeout 0
CircuitBuildTimeout 10
Log [rend]info notice stdout
PathsNeededToBuildCircuits 0.25
"""
_RELAY = (
    "SocksPort 0\nExitRelay 1\nExitPolicy accept *:*\n"
    "ServerDNSDetectHijacking 0\nServerDNSResolvConfFile resolv.conf\n"
)
_ROLES = {
    "auth": f"{_RELAY}OrPort 5000\nDirPort 7000\nAuthoritativeDirectory 1\nV3AuthoritativeDirectory 1\nContactInfo a\n",
    **{f"relay{number}": f"{_RELAY}OrPort 500{number}\n" for number in range(1, 6)},
    "client": f"SocksPort {SOCKS}\nHiddenServiceDir service\nHiddenServicePort 9000 127.0.0.1:9000\n",
}
# Tor calls only the older half of its relays stable, which can leave too few for an onion service's circuits.
_OFF = ("AuthDirVoteStableGuaranteeMinUptime", "AuthDirVoteStableGuaranteeMTBF", "VanguardsLiteEnabled")


def _wait(check: Callable[[], bool], what: str, tors: list[Running]) -> None:
    """A failure shows the end of these processes' logs."""
    try:
        wait_until(check, what, timeout_s=180)
    except AssertionError as error:
        for each in tors:
            error.add_note(f"--- {each.out_path.name}\n{each.out[-3000:]}{each.err}")
        raise


def start_tor(machine: Machine) -> str:
    """Returns the onion name whose port 9000 leads to 127.0.0.1:9000."""
    tor, directory = f"{need(TOR)}/tor --defaults-torrc /dev/null", machine.home / "tor"
    keys = directory / "auth" / "keys"
    keys.mkdir(parents=True)
    (directory / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    machine.ok("echo | tor-gencert --create-identity-key -a 127.0.0.1:7000 --passphrase-fd 0", cwd=keys)
    identity = (keys / "authority_certificate").read_text().partition("fingerprint ")[2][:40]
    known = machine.ok(f"{tor} --list-torrc-options").out.split()
    tor += "".join(f" --{option} 0" for option in _OFF if option in known)

    def configure(fingerprint: str) -> None:
        for name, role in _ROLES.items():
            (directory / f"{name}.rc").write_text(
                _COMMON.format(name=name, identity=identity, fingerprint=fingerprint) + role
            )

    configure("A" * 40)
    machine.ok(f"{tor} --list-fingerprint -f auth.rc", cwd=directory)
    configure((directory / "auth" / "fingerprint").read_text().split()[1])
    # A relay uploads its descriptor at its start, and does not repeat an upload that the authority missed.
    relays = [machine.start(f"{tor} -f auth.rc", cwd=directory)]
    _wait(lambda: ":7000 " in machine.ok("ss -Hltn").out, "the authority listens", relays)
    relays += [
        machine.start(f"{tor} -f {name}.rc", cwd=directory) for name in _ROLES if name.startswith("relay")
    ]
    # A service that starts with too few relays uses up its attempts, and then pauses for minutes.
    consensus = directory / "auth" / "cached-microdesc-consensus"
    _wait(
        lambda: consensus.exists() and consensus.read_text().count("\nr ") == len(relays),
        "the consensus has all relays",
        relays,
    )
    client = machine.start(f"{tor} -f client.rc", cwd=directory)
    stored = "descriptor: finished with status 200"
    _wait(lambda: client.out.count(stored) >= 6, "the onion service is published", [relays[0], client])
    return (directory / "service" / "hostname").read_text().strip()
