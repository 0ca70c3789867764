"""A small server: it generates with the newest version of `policy`, and prints the SHA-256 of each one."""

import json
import sys
import threading
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, HTTPServer

import torch
from safetensors.torch import save
from transformers import AutoModelForCausalLM

import megalfs

loaded = {}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        model, digest = loaded["newest"]
        prompt = torch.tensor([list(self.path.encode())])
        tokens = model.generate(prompt, min_new_tokens=4, max_new_tokens=4, do_sample=False)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(
            json.dumps({"sha256": digest, "tokens": tokens[0, prompt.shape[1] :].tolist()}).encode()
        )


server = HTTPServer(("127.0.0.1", 0), Handler)
threading.Thread(target=server.serve_forever, daemon=True).start()
for path in megalfs.follow("policy", peer=sys.argv[1], key=sys.argv[2]):
    model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.bfloat16)
    in_memory = sha256(
        save({name: each.detach() for name, each in model.named_parameters()}, {"format": "pt"})
    )
    loaded["newest"] = model, in_memory.hexdigest()
    on_disk = sha256((path / "model.safetensors").read_bytes())
    facts = {"port": server.server_port, "sha256": in_memory.hexdigest(), "file": on_disk.hexdigest()}
    print(json.dumps(facts), flush=True)
