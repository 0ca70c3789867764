"""Serves a bucket, two registries and a URL on this machine. Prints their addresses and the bucket's login."""

import json
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path

from stand_in_catalogs import StandIn, digest, open_source

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:
        sources = {
            scheme: stack.enter_context(open_source(scheme, Path(scratch, scheme)))
            for scheme in ("s3", "oci", "ollama")
        }
        addresses = {}
        for scheme, source in sources.items():
            source.server.needs_login = scheme == "s3"
            [addresses[scheme]] = source.put({"model.gguf": f"from {scheme}".encode()}).targets
        web = stack.enter_context(StandIn(needs_login=False).running())
        web.put("/llama/model.gguf", b"from http")
        addresses["http"] = f"http://{web.host}/llama/model.gguf#{digest(b'from http').replace(':', '=')}"
        print(json.dumps({"addresses": addresses, "login": sources["s3"].login}), flush=True)
        threading.Event().wait()
