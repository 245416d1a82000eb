"""A host behind a router that translates addresses. Needs `nft`."""

import subprocess
import threading
from contextlib import ExitStack
from pathlib import Path

from network import Host

ROUTER_ADDRESS, PRIVATE_ADDRESS = "192.168.1.1", "192.168.1.2"


def run(host: Host, *command: str, text: str) -> None:
    host.call(lambda: subprocess.run(command, input=text, text=True, check=True))


def host_behind_nat(stack: ExitStack, router: Host, tcp_port: int) -> Host:
    """The router lets the new host call only this TCP port, and nobody call the host. So no hole can be punched."""
    host = Host(stack, 0)
    thread = host.call(threading.get_native_id)
    inside = f"""link add name inside type veth peer name outside netns {thread}
        address add {ROUTER_ADDRESS}/24 dev inside
        link set inside up
    """
    outside = f"""link set tun0 down
        address flush dev tun0
        address add {PRIVATE_ADDRESS}/24 dev outside
        link set outside up
        route add default via {ROUTER_ADDRESS}
    """
    rules = f"""table ip router {{
        chain translate {{ type nat hook postrouting priority srcnat; oifname tun0 masquerade; }}
        chain forward {{
            type filter hook forward priority filter; policy drop;
            ct state established accept
            iifname inside tcp dport {tcp_port} accept
        }}
    }}
    """
    run(router, "ip", "-batch", "-", text=inside)
    run(host, "ip", "-batch", "-", text=outside)
    run(router, "nft", "-f", "-", text=rules)
    router.call(lambda: Path("/proc/sys/net/ipv4/ip_forward").write_text("1"))
    host.address = PRIVATE_ADDRESS
    return host
