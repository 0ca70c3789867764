"""Asks Linux which user owns the other end of a local TCP connection.

sock_diag(7) looks up that one socket. Without it, as in some sandboxes, /proc/net lists all sockets of the machine.
That takes a tenth of a second on a busy server.
"""

import ipaddress
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path

End = tuple[bytes, int]
"""A packed address and a port."""

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, _TCP_LISTEN = 4, 20, 1, 10
_ENDS = struct.Struct("!HH16s16s")  # both ports, then both addresses
_REQUEST = struct.Struct("=IHH8x BB2xi 36s4xq")  # nlmsghdr; inet_diag_req_v2 with its states and cookie
_REPLY = struct.Struct("=4xH10x xB2x 48x 12xII")  # the message's type; the socket's state, uid and inode
_ANY = -1
_MAPPED = bytes(10) + b"\xff\xff"  # the prefix of an IPv4 address in an IPv6 socket


def owner_of(address: tuple[str, int], connected_to: tuple[str, int]) -> int | None:
    """The uid of the open socket with these ends. None if there is none, or if the kernel does not report it."""
    ends = _end(address), _end(connected_to)
    for look_up in (_ask_kernel, _read_tables):
        # The kernel reports a closed socket as owned by root, without an inode. A closed socket never reopens, so the
        # owner counts only if a second lookup still finds the socket open.
        if (uid := look_up(*ends)) is not None:
            return uid if look_up(*ends) == uid else None
    return None


def _end(address: tuple[str, int]) -> End:
    return ipaddress.ip_address(address[0].partition("%")[0]).packed.removeprefix(_MAPPED), address[1]


def _ask_kernel(local: End, remote: End) -> int | None:
    family = socket.AF_INET if len(local[0]) == 4 else socket.AF_INET6
    header = _REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST
    ends = _ENDS.pack(local[1], remote[1], local[0], remote[0])
    with (
        suppress(OSError, struct.error),
        socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as sock,
    ):
        sock.connect((0, 0))  # only the kernel may answer
        sock.send(_REQUEST.pack(*header, family, socket.IPPROTO_TCP, _ANY, ends, _ANY))
        kind, state, uid, inode = _REPLY.unpack_from(sock.recv(4096, socket.MSG_DONTWAIT))
        # If the connection is gone, the kernel answers with a socket that listens on its port.
        if kind == _SOCK_DIAG_BY_FAMILY and state != _TCP_LISTEN and inode:
            return int(uid)
    return None


def _read_tables(local: End, remote: End) -> int | None:
    tables = {"tcp": b"", "tcp6": _MAPPED} if len(local[0]) == 4 else {"tcp6": b""}
    for name, prefix in tables.items():
        ends = " ".join(_in_table(prefix + packed, port) for packed, port in (local, remote))
        with suppress(OSError), Path("/proc/net", name).open(encoding="ascii") as table:
            for line in table:
                if ends in line and (fields := line.split())[9] != "0":
                    return int(fields[7])
    return None


def _in_table(packed: bytes, port: int) -> str:
    """An address as /proc/net/tcp writes it: 32-bit words in native byte order."""
    words = (int.from_bytes(packed[at : at + 4], sys.byteorder) for at in range(0, len(packed), 4))
    return "".join(f"{word:08X}" for word in words) + f":{port:04X}"
