"""Bots and rooms keep their sessions through stalls and planned stops (docs/operations.md)."""

import asyncio
import signal
from collections import Counter
from pathlib import Path

from conferences import AGENT, CALLER, all_receive, each_other, enter, host_of, open_studio, stays
from hosts import Node, Site, spawn, until, written
from machine import DEPLOY
from streams import Bot, echoes, listed, place_call, start_agent


def other_than(site: Site, node: Node) -> Node:
    return next(one for one in site.living() if one is not node)


async def stall(site: Site) -> None:
    """Neither a short stall nor a move of the virtual IP resumes a stream."""
    bot = await Bot(8765).start()
    call = await place_call(await start_agent(site, [bot.url]))
    await echoes(call)
    _, host = await listed(site)

    # The drain gives the call another owner, which then checks the host.
    site.move_to(other_than(site, host))
    assert not await host.command("drain", "--timeout", "1")
    assert await host.command("undrain")
    for holder in (host, other_than(site, host)):
        site.move_to(holder)
        host.freeze()
        await asyncio.sleep(0.2)
        host.process.send_signal(signal.SIGCONT)
        await echoes(call)

    row, current = await listed(site)
    assert current is host and row["owner"] != host.name and len(bot.messages("start")) == 1


async def default_stop(site: Site) -> None:
    """Without `stop_timeout_s`, a stop outlasts that setting's default for a conversation."""
    site.stop_timeout_s = None
    bot = await Bot(8765).start()
    call = await place_call(await start_agent(site, [bot.url]))
    await echoes(call)
    _, host = await listed(site)
    site.move_to(other_than(site, host))

    leave = spawn("leave", *host.on_host, site.binary, "leave")
    end = call.sent + 50 * 22
    await until("the caller has sent 22 more seconds", lambda: call.sent > end, 60)
    await echoes(call)
    assert len(bot.messages("start")) == 1 and leave.poll() is None
    assert "1 audio stream to bots or rooms" in written("leave")

    host.lives = False
    await call.end()
    await until("the node has left", lambda: leave.poll() is not None)
    assert leave.returncode == 0, written("leave")


async def drained_room(site: Site) -> None:
    """A draining host keeps its room, also for a new participant, until the room ends."""
    app, studio = await open_studio(site)
    caller = await enter(studio, app, CALLER)
    host = await host_of(site, 1)
    assert not await host.command("drain", "--timeout", "1")

    agent = await enter(studio, app, AGENT, via=other_than(site, host))
    await all_receive(each_other(caller, agent))
    await stays(site, host, 2)

    await asyncio.gather(caller.end(), agent.end())
    assert await host.command("drain")


async def roll(site: Site, *options: str) -> list[str]:
    """Runs the rolling restart, and returns the nodes in the order of their restarts. Its restart
    command only creates a file, for which this function restarts the node."""
    directory = Path(site.binary).parent
    Path("ssh").write_text(f'HOST=$1 PATH={directory}:$PATH exec ip netns exec "$1" sh -c "$2"')
    restart = "touch $HOST.restart; while [ -e $HOST.restart ]; do sleep 0.1; done"
    script = spawn(
        "roll",
        DEPLOY / "rolling-restart.sh",
        *("--ssh", "sh ssh", "--restart", restart, *options),
        *(one.name for one in site.nodes),
    )

    order = []
    while script.poll() is None:
        await asyncio.sleep(0.1)
        for node in site.nodes:
            request = Path(f"{node.name}.restart")
            if request.exists():
                if site.holder is node:
                    site.move_to(other_than(site, node))
                await node.leave()
                node.start()
                order.append(node.name)
                request.unlink()

    assert script.returncode == 0, written("roll")
    return order


async def rolling_stream(site: Site) -> None:
    """A stream that outlasts the wait moves once, although its host is named first."""
    site.stop_timeout_s = 1
    bot = await Bot(8765).start()
    call = await place_call(await start_agent(site, [bot.url]))
    await echoes(call)
    row, host = await listed(site)
    assert host.name == "n1"

    order = await roll(site, "--timeout", "15")
    await echoes(call)
    assert len(bot.messages("start")) == 2
    assert order == ["n2", "n1", "n3"] and (await listed(site))[1].name == "n2"
    assert f"call {row['key']}, leg caller: {bot.url}" in written("roll")


async def rolling_busy(site: Site) -> None:
    """Every node has a stream, so the first one's moves to a node that has yet to restart."""
    site.stop_timeout_s = 1
    bot = await Bot(8765).start()
    studio = await start_agent(site, [bot.url])
    calls = []
    for node in site.nodes:
        site.move_to(node)
        calls.append(await place_call(studio))
        await echoes(calls[-1])
    rows = await site.nodes[0].rows("calls")
    assert sorted(row["streams"][0]["member"] for row in rows) == ["n1", "n2", "n3"]

    Path("roll.log").touch()
    rolling = asyncio.create_task(roll(site, "--timeout", "15"))
    await until("the script waits", lambda: "waiting for the end of" in written("roll"), 120)
    await calls[0].end()
    assert (await rolling)[0] == "n1"

    for call in calls[1:]:
        await echoes(call)
    sessions = Counter(one["start"]["callSid"] for one in bot.messages("start"))
    assert list(sessions.values()) == [2, 2, 2], sessions


async def rolling_room(site: Site) -> None:
    """A room that outlasts the wait moves once, to the member that was restarted last."""
    bot = await Bot(8765).start()
    app, studio = await open_studio(site)
    calls = [
        await enter(studio, app, CALLER, bot={"url": bot.url}),
        await enter(studio, app, AGENT),
    ]
    await bot.receives("start")
    host = await host_of(site, 2)

    order = await roll(site, "--timeout", "15")
    await bot.receives("media", 1)
    assert (await host_of(site, 2)).name == order[order.index(host.name) - 1] != host.name
    assert len(bot.messages("start")) == 2 and not any(call.count("BYE") for call in calls)
    assert f"{host.name}: waiting up to 15 s" in written("roll")


SCENES = {
    "stop-stall": stall,
    "stop-default": default_stop,
    "stop-drained-room": drained_room,
    "stop-rolling-stream": rolling_stream,
    "stop-rolling-busy": rolling_busy,
    "stop-rolling-room": rolling_room,
}
