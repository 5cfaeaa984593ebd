"""Ports for clusters that another process writes."""

from bftkit.admin.testnet import choose_ports


def base_port() -> str:
    """Return a value of `--base-port` for up to eight members, whose ports this process reserves.

    With 0, the reservation would end with `testnet new`, and another test could get the ports while no node listens.
    """
    return str(choose_ports(0, 16).start)
