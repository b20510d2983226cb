"""Tests `callring cluster create`, `join` and `token`, with a failure at each step."""

import asyncio
import os
import pty
import re

from hosts import until
from machine import HAS_USERS, USERS, Machine

CREATE = "callring cluster create 10.0.0.1 10.0.0.2 --virtual-ip 203.0.113.10"
JOIN = "callring cluster join"
PKI = "/var/lib/callring/pki"
TABLES = """
[app.menu]
url = "http://127.0.0.1:9000/"
secret_file = "/etc/callring/menu.secret"
sounds = "/etc/callring/sounds"
"""


async def fails(machine, script, words):
    code, output = await machine.attempt(script)
    assert code == 1 and words in output, output


async def token_of(machine, command="callring cluster token"):
    return (await machine.run(f"{command} 2>/dev/null")).strip()


def etc(machine, name):
    return machine.files / "etc/callring" / name


def access(path):
    return path.stat().st_uid, path.stat().st_mode & 0o777


async def create(machine):
    config = etc(machine, "callring.toml")
    await fails(machine, f"setpriv --reuid=callring {CREATE}", "must run as root")
    await fails(machine, "callring cluster create", "describes no cluster")
    await fails(machine, "callring cluster create 198.51.100.1", "add this host's address")
    await machine.run("systemctl start callring")
    await fails(machine, CREATE, "systemctl stop callring")
    await machine.run("systemctl stop callring")

    own = f'node.name = "a"\ncluster = {{ seeds = ["10.0.0.1"], pki = "{PKI}" }}\n'
    machine.configure(own)
    await fails(machine, "callring cluster create", "must be the same on every node")
    await fails(machine, CREATE, "add --overwrite")
    assert config.read_text() == own

    # The remains of an interrupted run are replaced. Then a check fails.
    await machine.run(f"install -d -o callring -m 700 {PKI}.callring-new")
    await machine.run(f"touch {PKI}.callring-new/ca.key")
    await machine.run("ip address del 203.0.113.11/24 dev eth0")
    await fails(machine, f"{CREATE} --overwrite", "no interface of this host is on the network")
    assert (await machine.attempt("systemctl is-active callring"))[0] == 3
    ca_key = await machine.run(f"cat {PKI}/ca.key")

    await machine.run("ip address add 203.0.113.11/24 dev eth0")
    config.write_text(config.read_text() + TABLES)
    await machine.run("""cd /etc/callring; mkdir -p sounds/de; echo wav > sounds/de/a.wav
        echo 0123456789abcdef0123456789abcdef > menu.secret; echo private > unrelated""")
    token = await token_of(machine, "callring cluster create")
    assert await machine.run(f"cat {PKI}/ca.key") == ca_key
    assert access(etc(machine, "menu.secret")) == (USERS["callring"], 0o600)
    assert access(etc(machine, "unrelated")) == (0, 0o644)
    await fails(machine, f"echo {token} | {JOIN}", "has created a cluster")
    return token


async def join_at_terminal(machine, token):
    """Returns all that the terminal has shown."""
    terminal, line = pty.openpty()
    os.set_blocking(terminal, False)
    streams = dict(stdin=line, stdout=line, stderr=line)
    child = await asyncio.create_subprocess_exec(*machine.prefix, *JOIN.split(), **streams)
    shown = bytearray()
    asyncio.get_running_loop().add_reader(terminal, lambda: shown.extend(os.read(terminal, 4096)))

    await until("the prompt appears", lambda: b"Token" in shown)
    os.write(terminal, f"{token}\n".encode())
    assert await child.wait() == 0, shown
    await until("the result appears", lambda: b"is running" in shown)
    return shown.decode()


async def join(machine, first, token):
    await fails(machine, JOIN, "a token is needed")
    await fails(machine, f"echo {token[:40]} | {JOIN}", "printed by `callring cluster token`")
    plain = await token_of(first, f"runuser -u callring -- callring token --dir {PKI}")
    await fails(machine, f"echo {plain} | {JOIN}", "grants no configuration")

    secret = etc(machine, "menu.secret")
    secret.write_text("mine")
    await fails(machine, f"CALLRING_TOKEN={token} {JOIN}", "other content: /etc/callring/menu.sec")
    assert secret.read_text() == "mine" and not etc(machine, "sounds").exists()

    secret.unlink()
    assert token[5:40] not in await join_at_terminal(machine, token)
    for name in "callring.toml", "menu.secret", "sounds/de/a.wav":
        assert etc(machine, name).read_text() == etc(first, name).read_text()
    assert access(secret) == (USERS["callring"], 0o600)
    assert access(etc(machine, "callring.toml")) == (0, 0o640)
    assert not etc(machine, "unrelated").exists()
    assert await machine.run(f"find {PKI} ! -user callring -o -name ca.key") == ""

    # A host that has joined needs no token, and keeps its files unless it is told otherwise.
    await machine.run("systemctl stop callring callring-vip")
    etc(first, "menu.secret").write_text("fedcba9876543210" * 2)
    await machine.run(f"{JOIN}; systemctl is-active callring; systemctl is-active callring-vip")
    assert secret.read_text().startswith("0123")
    output = await machine.run(f"echo {await token_of(first)} | {JOIN} --overwrite")
    assert "needs its own directory" not in output, output
    assert secret.read_text().startswith("fedc")

    foreign = "join-" + "a" * 8 + token[13:]
    await fails(machine, f"echo {foreign} | {JOIN} --overwrite", "of another cluster")
    await fails(machine, f"{JOIN} --name other", "already the node sip-2")
    await fails(machine, "callring cluster create", "has joined a cluster")
    await fails(machine, "callring cluster token", "has no ca.key")


async def join_later(machine, first, used_token):
    """The host is not a seed, and the configuration has a command that root runs."""
    await fails(machine, f"echo {used_token} | {JOIN}", "used up")
    config = etc(first, "callring.toml")
    config.write_text(
        re.sub("(?m)^address = ", 'on_acquire = "true"\naddress = ', config.read_text())
    )
    join = f"echo {await token_of(first)} | {JOIN}"
    await fails(machine, f"{join} --name sip-2", "already exists")
    await fails(machine, f"{join} --name late", 'runs "true" as root')
    assert (await machine.attempt("systemctl is-active callring-vip"))[0] == 3
    await machine.run(JOIN)


async def replace(machine, first):
    """A new host takes the name of one that is lost."""
    await machine.run("systemctl kill --signal=KILL callring callring-vip")
    await machine.run("rm -r /var/lib/callring/* /etc/callring/*")
    await first.run(f"runuser -u callring -- callring pki revoke {machine.name} --dir {PKI}")
    await machine.run(f"echo {await token_of(first)} | {JOIN}")


async def cluster_commands(site):
    assert HAS_USERS, "run as root: keepalived does not run in a user namespace"
    first, second, third = [await Machine(number).boot(site) for number in (1, 2, 3)]
    token = await create(first)
    for flags, hosts in ("", "one host"), ("--uses 2", "2 hosts"):
        assert f" on {hosts}, " in await first.run(f"callring cluster token {flags}")
    await join(second, first, token)
    await replace(second, first)
    await join_later(third, first, token)

    async def are_members():
        members = await third.query("members") or []
        alive = sorted(member["name"] for member in members if member["state"] == "alive")
        return alive == ["late", "sip-1", "sip-2"]

    await until("all three are members", are_members, every=0.3)
    assert 'listen = "10.0.0.3:7060"' in await third.run("callring config show")


SCENES = {"deploy-cluster-commands": cluster_commands}
