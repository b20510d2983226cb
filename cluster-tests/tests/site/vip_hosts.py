"""Runs `callring vip` on the hosts of a site, in place of the moves that a scenario orders."""

from pathlib import Path

from hosts import VIRTUAL, configuration, run, spawn, until, written


class VipHosts:
    """Create it before the nodes start. `more` has further keys of [virtual_ip]."""

    def __init__(self, site, address=VIRTUAL, more=""):
        self.site, self.address, self.services = site, address, {}
        self.table = f'[virtual_ip]\naddress = "{address}"\n{more}\n'
        site.configuration = self.configuration
        site.move_to = lambda _node: None

    def configuration(self, *arguments):
        # The listeners get their scope from the table.
        return configuration(*arguments).replace(', scope = "cluster"', "") + self.table

    def start(self, node):
        command = [self.site.binary, "vip", "--config", f"{node.name}.toml"]
        self.services[node] = spawn(f"{node.name}-vip", *node.on_host, *command)

    async def start_all(self):
        for node in self.site.nodes:
            self.start(node)
        return await self.settled()

    def log(self, node):
        return written(f"{node.name}-vip")

    def state(self, node):
        """Returns the latest VRRP state of a host: MASTER, BACKUP or FAULT."""
        return self.log(node).rpartition("Entering ")[2].partition(" ")[0]

    def acquisitions(self):
        """Returns how often a host has taken the address."""
        return sum(self.log(node).count("Entering MASTER STATE") for node in self.services)

    def holds(self, node):
        return f" {self.address}/" in run(f"ip -n {node.name} address")

    def keepalived_pids(self, node):
        """Returns the main process of a host's keepalived, and its VRRP process."""

        def child(pid):
            return int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])

        main = child(self.services[node].pid)
        return main, child(main)

    async def successor(self, old):
        """Waits until another host than `old` has the address, and returns its node."""

        def find():
            others = (node for node in self.services if node is not old)
            return next((node for node in others if self.state(node) == "MASTER"), None)

        return await until(f"the address has left {old.name}", find)

    async def settled(self):
        """Waits until one host has the address and all others could take it. Returns its node."""

        def find():
            states = {node: self.state(node) for node in self.services}
            holders = [node for node in states if self.holds(node)]
            expected = {node: "MASTER" if node in holders else "BACKUP" for node in states}
            return len(holders) == 1 and states == expected and holders[0]

        await self.site.meet()
        return await until("one host is the holder, and the others are backups", find, every=0.2)


def set_port_ipv6(node, enabled):
    """Returns a command. A port with IPv6 sends multicast to its host, as a real switch does."""
    return f"echo {int(not enabled)} > /proc/sys/net/ipv6/conf/{node.name}/disable_ipv6"


def unplug(node):
    """Disconnects a host behind the switch, so that its link stays up."""
    run(f"{set_port_ipv6(node, enabled=False)}; ip link set {node.name} nomaster")


def plug_in(node):
    run(f"ip link set {node.name} master switch")
