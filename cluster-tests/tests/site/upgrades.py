"""A member of the last release beside one of this build, both with the same configuration file."""

import json
from pathlib import Path

from hosts import HERE, until

# Each file leaves settings at their defaults, or states the value that the last release assumed.
PEERS = f"""
[registrar]
domains = ["example.com"]
users = "users"

[[peer]]
name = "carrier"
sources = ["{HERE}"]
"""
ROUTES = f"""
[[route]]
match = {{ peer = "carrier" }}
to = ["registered"]

[[route]]
to = ["sip:${{uri.user}}@{HERE}:5080"]
"""
APPLICATIONS = f"""
[app.menu]
url = ["http://127.0.0.1:9000/"]

[app.bot]
stream = ["ws://127.0.0.1:9001/"]

[app.shop]
twiml_url = "http://127.0.0.1:9002/"

[app.rooms]
conference = {{ tone = true }}
pin = "1234"

[[route]]
match = {{ uri = "^sip:bot@" }}
app = "bot"

[[media]]
ng = "{HERE}:2223"
ng_tcp = "{HERE}:2224"
"""
OLD_DEFAULTS = f"""
[replication]
minority = "serve"

[app]
kind = "answer"

[app.bot]
stream = ["ws://127.0.0.1:9001/"]
connect_first = false

[[peer]]
name = "pbx"
sources = ["{HERE}"]
transfers = "pass"

[[route]]
app = "b2bua"
to = ["sip:${{uri.user}}@{HERE}:5080"]
ring_timeout_s = 60
transfers = "pass"
media = "direct"

[[media]]
ng = "{HERE}:2223"
ng_tcp = "{HERE}:2224"
"""
FILES = {
    "empty": "",
    "routes": f'[app]\nkind = "b2bua"\n{PEERS}{ROUTES}',
    "applications without a kind": PEERS + APPLICATIONS,
    "applications and routes": f'[app]\nkind = "b2bua"\n{PEERS}{APPLICATIONS}{ROUTES}',
    "old defaults": OLD_DEFAULTS,
}


def configuration(name, tables):
    address = f"10.9.0.{name[1:]}"
    return f"""
        node = {{ name = "{name}", shards = 1 }}
        sip = {{ listener = [{{ listen = "udp://{address}:5060" }}] }}
        cluster = {{ listen = "{address}:7060", seeds = ["10.9.0.1:7060"], pki = "pki" }}
        {tables}"""


async def differences(node):
    """Returns the node's advice about settings, users or passwords that differ."""
    advice = json.loads(await node.command("status", "--json"))["advice"]
    return [line for line in advice if "differ" in line and "version" not in line]


async def settings(site):
    """A changed default does not make the members report different settings."""
    released, current = site.released(), site.binary
    site.configuration = lambda site, name, *_: configuration(name, "")
    old, new = await site.cluster(["alice"], ["member"] * 2, virtual=False)

    async def restart(old_tables, new_tables):
        for node, binary, tables in (old, released, old_tables), (new, current, new_tables):
            node.kill()
            Path(f"{node.name}.toml").write_text(configuration(node.name, tables))
            site.binary = binary
            node.start()
        await site.meet()

    for name, tables in FILES.items():
        await restart(tables, tables)
        for node in old, new:

            async def agrees(node=node):
                return not await differences(node)

            await until(f"{node.name} finds no difference with the file '{name}'", agrees)

    await restart(OLD_DEFAULTS, OLD_DEFAULTS.replace("ring_timeout_s = 60", "ring_timeout_s = 61"))
    for node in old, new:
        assert await differences(node), f"{node.name} misses a real difference"


SCENES = {"upgrade-settings": settings}
