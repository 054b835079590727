"""Gives a pod its own network, and finds out what listens there.

Linux keeps the network namespace for each thread. Child processes and new threads inherit it, so one process can run
many pods that all use the same ports.
"""

import ctypes
import http.client
import os
import socket
import subprocess
from collections.abc import Mapping
from contextlib import closing, suppress
from enum import Enum
from pathlib import Path

CLONE_NEWNET = 0x40000000
TCP_LISTEN = "0A"
# The pod's addresses, from the ranges for documentation
POD_IPV4, POD_IPV6 = "192.0.2.2", "2001:db8::2"
ADDRESSES = ["127.0.0.1", POD_IPV4, "::1", POD_IPV6]
# The lines about localhost that the kubelet writes for a pod
HOSTS_FILE = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n"


class Network(Enum):
    IPV4 = "an IPv4 address"
    DUAL_STACK = "an IPv4 and an IPv6 address"
    WITHOUT_IPV6 = "IPv6 disabled"


def enter_new(network: Network) -> None:
    """Moves the calling thread into a new network namespace that has only the loopback device."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    commands = ["link set lo up", f"address add {POD_IPV4}/32 dev lo"]
    if network == Network.DUAL_STACK:
        commands.append(f"address add {POD_IPV6}/128 dev lo nodad")
    if network == Network.WITHOUT_IPV6:
        commands.append("address del ::1/128 dev lo")
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


def listening_ports() -> dict[str, int]:
    """Returns the port of each listening TCP socket, by the socket's name in /proc/PID/fd."""
    tables = [Path("/proc/thread-self/net", name).read_text() for name in ("tcp", "tcp6")]
    rows = [line.split() for table in tables for line in table.splitlines()[1:]]
    return {f"socket:[{row[9]}]": int(row[1][-4:], 16) for row in rows if row[3] == TCP_LISTEN}


def listening_addresses(pid: int, ports: Mapping[str, int]) -> list[tuple[str, int]]:
    """Returns each address and port at which a process accepts connections."""
    files: set[str] = set()
    # The process may exit or close files meanwhile.
    with suppress(OSError):
        for link in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                files.add(os.readlink(link))
    own_ports = {port for file, port in ports.items() if file in files}
    return [(address, port) for port in sorted(own_ports) for address in ADDRESSES if accepts(address, port)]


def accepts(address: str, port: int) -> bool:
    with suppress(OSError), socket.create_connection((address, port), timeout=5):
        return True
    return False


def get(address: str, port: int, path: str, timeout: float) -> str:
    """Returns the status code of an HTTP request, or why there is none."""
    with closing(http.client.HTTPConnection(address, port, timeout=timeout)) as connection:
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            response.read()
        except TimeoutError:
            return "timeout"
        except (OSError, http.client.HTTPException):
            return "broken connection"
        return str(response.status)
