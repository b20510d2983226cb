"""The client libraries continue at another member when theirs stops responding."""

import asyncio
import sys

from hosts import spawn, until, written

from .stage import ROOT, TOKEN, start

# Each program is a worker, prints the event stream, and starts a call for each line of its input.
PYTHON = """
import sys, threading
from callring import Api, App
token, *hosts = sys.argv[1:]
api = Api([f"http://{host}" for host in hosts], token)
workers = [f"ws://{host}/v1/workers/a" for host in hosts]
threading.Thread(target=App().work, args=(workers, token)).start()
threading.Thread(target=lambda: [print("event", one["event"]) for one in api.events()]).start()
for line in sys.stdin:
    print("started", api.start_call(line.strip()))
"""
JAVASCRIPT = """
const { Api, App } = require(process.env.LIBRARY)
const [token, ...hosts] = process.argv.slice(1)
const api = new Api(hosts.map(host => `http://${host}`), token)
new App().work(hosts.map(host => `ws://${host}/v1/workers/b`), token)
require('node:readline').createInterface(process.stdin)
  .on('line', async to => console.log('started', await api.startCall(to)))
async function watch() { for await (const { event } of api.events()) console.log('event', event) }
watch()
"""


async def client_failover(site):
    phone, first, *others = await start(site, 3, "[app.b]")
    hosts = [f"{node.ip}:8443" for node in site.nodes]
    libraries = {"PYTHONPATH": ROOT / "clients/python", "LIBRARY": ROOT / "clients/js"}
    clients = {
        "py": spawn("py", sys.executable, "-Buc", PYTHON, TOKEN, *hosts, **libraries),
        "js": spawn("js", "node", "-e", JAVASCRIPT, "b" + TOKEN, *hosts, **libraries),
    }
    await until("the workers connect", lambda: written(first.name).count("worker connected") == 2)

    # Its kernel still accepts connections, so the clients get no error.
    first.freeze()
    first.lives = False

    async def continues(name, client):
        client.stdin.write(f"sip:{name}@127.0.0.100\n".encode())
        client.stdin.flush()
        await until(f"{name} has started a call", lambda: "started" in written(name))
        call = await phone.call_for(name)

        def has_lost_both_connections():
            return written(name).count("; connecting again") >= 2

        await until(f"the worker and the stream of {name} move", has_lost_both_connections)

        async def is_watching():
            await call.does("INFO")
            return "event request" in written(name)

        await until(f"{name} gets events", is_watching, every=0.5)
        await call.does("BYE")

    await asyncio.gather(*(continues(*client) for client in clients.items()))
    assert len(phone.calls) == 2, phone.calls
    assert not any("fallback" in written(node.name) for node in others)


SCENES = {"full-app-client-failover": client_failover}
