"""Nodes restart with each other's former addresses, as pods do."""

import json
from pathlib import Path

from hosts import Node, Site, configuration, run, until


async def is_ok(node: Node) -> bool:
    return bool(json.loads(await node.command("status", "--json") or "{}").get("verdict") == "ok")


async def swap(site: Site) -> None:
    first, second, third = await site.cluster(["alice"])

    async def restart(node: Node, host: int) -> None:
        address = f"10.9.0.{host}"
        run(f"""ip -n {node.name} address del {node.address}/24 dev eth0
            ip -n {node.name} address add {address}/24 dev eth0
            ip -all netns exec ip neighbour flush all""")
        seeds = [f"10.9.0.{seed}" for seed in (1, 2, 3)]
        text = configuration(site, node.name, "member", address, seeds, True)
        Path(f"{node.name}.toml").write_text(text)
        node.address = address
        node.start()
        await site.meet()

    # The first node dials the others, and so remembers their addresses.
    await first.leave()
    await restart(first, 1)
    for node, host in (third, 13), (second, 3), (third, 2):
        await node.leave()
        await restart(node, host)

    # The second node returns to its first address, which is no sign of a duplicate name.
    for node, host in (third, 14), (second, 2), (third, 3):
        node.kill()
        await restart(node, host)
    for node in site.nodes:
        await until(f"the status of {node.name} is ok", lambda node=node: is_ok(node))


SCENES = {"address-swap": swap}
