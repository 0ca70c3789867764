"""Which cards a node's lanes may use."""

from types import SimpleNamespace

import pytest

from megalfs.config import Settings
from megalfs.engine.net.peer import paths
from megalfs.engine.node.node import peers_options
from megalfs.engine.protocol.topology import Labels
from megalfs.engine.swarm.peers import Peers
from megalfs.syntax.hostport import HostPort

CARDS = ["10.0.0.1", "10.0.1.1"]


@pytest.mark.parametrize(("listen", "used"), [(None, CARDS[:1]), (HostPort("0.0.0.0", 7427), CARDS)])
def test_advertise_confines_lanes_unless_listen_names_all_cards(monkeypatch, listen, used):
    monkeypatch.setattr(
        paths, "interfaces", lambda: [SimpleNamespace(host=each, is_external=True) for each in CARDS]
    )
    monkeypatch.setattr(paths, "ipv6_addresses", list)
    options = peers_options(
        Settings(listen=listen, advertise=HostPort(CARDS[0], 7427)), Labels(), is_tracker=False
    )
    assert Peers._own_hosts(SimpleNamespace(_options=options, host="0.0.0.0")) == used
