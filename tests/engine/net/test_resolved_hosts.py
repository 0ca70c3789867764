"""Host names are resolved in the background."""

import asyncio
import socket

from nodes import until

from megalfs.engine.net.resolved_hosts import ResolvedHosts


def test_addresses_follow_the_dns_and_outlast_its_failures(monkeypatch):
    records, asked = {"head": "10.0.0.1"}, []

    def resolve(host, *_):
        asked.append(host)
        if (address := records.get(host)) is None:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, 0))]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr("megalfs.engine.net.resolved_hosts.RENEW_S", 0.01)
    monkeypatch.setattr("megalfs.engine.net.resolved_hosts.START_S_MAX", 60)

    async def run():
        hosts = ResolvedHosts(["relay", "head", "fd00::1"])
        await hosts.start()
        try:
            assert hosts.addresses == ["10.0.0.1", "fd00::1"]
            del records["head"]
            records["relay"] = "10.0.0.2"
            asked.clear()
            await until(lambda: min(asked.count("head"), asked.count("relay")) >= 2)
            assert hosts.addresses == ["10.0.0.2", "10.0.0.1", "fd00::1"]
        finally:
            await hosts.close()

    asyncio.run(run())
