"""One puller of bench_swarm: imports, reports ready, awaits the start signal, pulls, seeds until stopped.

swarm_client.py ROOT OUT LISTEN TARGET SOURCE...    (run by bench_swarm.py, inside a namespace)

A SOURCE is a peer (HOST:PORT) or an origin (http://...).
"""

import asyncio
import gc
import json
import os
import resource
import sys
import threading
from pathlib import Path

from megalfs.cli.main import GC_THRESHOLD
from megalfs.config import load
from megalfs.engine.api import run_pull
from megalfs.engine.node.http import server as http_server  # noqa: F401 - loaded before the word: 16 machines would load it side by side
from megalfs.engine.protocol.signing import SigningKey
from megalfs.engine.pull.options import PullOptions
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root
from megalfs.engine.swarm import lanes, peers
from megalfs.syntax.hostport import HostPort
from megalfs.syntax.sources import Sources

LINGER_S_MAX = 900.0


async def main() -> None:
    """Runs one pull."""
    root, out, listen, target, *sources = sys.argv[1:]
    if "SWARM_AS_IT_IS" in os.environ:
        peers.can_decode = lanes.can_decode = lambda: False
    settings = load(flags={}, environ=os.environ)
    SigningKey(bytes(32)).sign("warm", b"")  # cryptography is loaded now, not in the measured part
    store = Store(Root.open(Path(root), create=True))
    options = PullOptions(
        dest=Path(out),
        sources=Sources(
            peers=tuple(HostPort.parse(each) for each in sources if "//" not in each),
            origins=tuple(each for each in sources if "//" in each),
        ),
        listen=HostPort.parse(listen),
        linger_s=LINGER_S_MAX,
        wait_peers_s=60,
    )
    loop, stop = asyncio.get_running_loop(), asyncio.Event()
    print("ready", flush=True)
    sys.stdin.readline()

    def wait_for_stop() -> None:
        sys.stdin.readline()
        loop.call_soon_threadsafe(stop.set)

    def done(_: object) -> None:
        Path(out).with_name("done").touch()
        print("done", flush=True)

    threading.Thread(target=wait_for_stop, daemon=True).start()
    summary = await run_pull(
        [target],
        options,
        store=store,
        settings=settings,
        cwd=Path.cwd(),
        on_progress=lambda _: None,
        stop=stop,
        on_done=done,
    )
    used = resource.getrusage(resource.RUSAGE_SELF)
    record = {
        "seconds": summary.seconds,
        "bytes_fetched": summary.tally.bytes_fetched,
        "by_peer": summary.tally.by_peer,
        "cpu_s": used.ru_utime + used.ru_stime,
        "rss_mib": used.ru_maxrss / 1024,
    }
    print(json.dumps(record), flush=True)


gc.set_threshold(GC_THRESHOLD, 10, 10)  # as the command line does: 20 ms of collecting at the start of each
gc.freeze()
asyncio.run(main())
