"""A DHT of libtorrent nodes, one at each address in argv. Run it in a namespace without a way out.

It reads commands on stdin and answers each with one line: `stop ADDRESS`, and `get KEY SEQ` for a mutable item.
KEY is hex, and SEQ is the lowest sequence number to accept.
"""

import json
import sys
import threading
import time

import libtorrent as lt

PORT = 6881
SETTINGS = {
    "dht_bootstrap_nodes": "", "enable_lsd": False, "enable_upnp": False, "enable_natpmp": False,
    # All nodes are in one private /24. The rate limit for each client stays at its default.
    "dht_restrict_routing_ips": False, "dht_restrict_search_ips": False, "dht_ignore_dark_internet": False,
    "dht_prefer_verified_node_ids": False, "dht_upload_rate_limit": 1_000_000,
    "alert_mask": lt.alert_category.dht,
}  # fmt: skip


def item(session, key, seq):
    """Skips older items: a lookup waits 15 s for a silent node, so an earlier one may report its result now."""
    session.pop_alerts()
    session.dht_get_mutable_item(key, b"")
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        threading.Event().wait(0.05)
        for alert in session.pop_alerts():
            if isinstance(alert, lt.dht_mutable_item_alert) and alert.seq >= seq:
                value = alert.item
                return {
                    "seq": alert.seq,
                    "value": (value["value"] if isinstance(value, dict) else value).decode(),
                }
    return None


def main():
    sessions = {host: lt.session(SETTINGS | {"listen_interfaces": f"{host}:{PORT}"}) for host in sys.argv[1:]}
    while lonely := [each for each in sessions.values() if each.status().dht_nodes < len(sessions) - 1]:
        for session in lonely:
            for host in sessions:
                session.add_dht_node((host, PORT))
        threading.Event().wait(1)
    print("true", flush=True)
    for word, subject, *more in map(str.split, sys.stdin):
        if word == "stop":
            session = sessions.pop(subject)
            session.apply_settings({"enable_dht": False})
            answer = not session.is_dht_running()
        else:
            answer = item(next(reversed(sessions.values())), bytes.fromhex(subject), int(more[0]))
        print(json.dumps(answer), flush=True)


main()
