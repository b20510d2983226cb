"""How callring tells a bot that has finished, or is slow, from one that has failed."""

import asyncio
import signal

from hosts import HERE, VIRTUAL, run, until, written
from streams import SPEECH, Bot, echoes, listed, no_streams, place_call, start_agent

DROP = 0


async def call_number(studio, bot, number):
    call = await place_call(studio)
    await bot.receives("media", number)
    return call


async def intended_ends(site):
    """No bot is reachable, and then a bot ends its calls in each way."""
    bot = Bot(8765, "")
    studio = await start_agent(site, [bot.url])
    refused = await (await studio.phone()).dial(f"sip:agent@{VIRTUAL}").ask("INVITE")
    assert refused.status == 503
    await bot.start()
    for number, code in enumerate((1008, 4000)):
        call = await call_number(studio, bot, number)
        bot.send(code)
        await call.hears("BYE")

    # A restart is resumed, and so is the first end without a close frame, but not the second.
    call = await call_number(studio, bot, 2)
    for number, code in ((3, 1012), (4, DROP)):
        bot.send(code)
        await bot.receives("media", number)
    bot.send(DROP)
    await call.hears("BYE")

    call = await call_number(studio, bot, 5)
    row, host = await listed(site)

    async def version():
        return next(one for one in await host.rows("calls") if one["key"] == row["key"])["version"]

    bot.play(60, "")
    await call.gets(SPEECH)
    before = await version()
    bot.send(1000)

    async def has_stored_the_end():
        # The signal, the media step and its result each change the record.
        return await version() >= before + 2 and await host.command("safe-to-stop")

    await until("the call has stored the end", has_stored_the_end)
    await call.gets(SPEECH)
    studio.kill(host)
    await call.hears("BYE")
    assert len(bot.messages("upgrade")) == len(bot.messages("start")) == 6
    await no_streams(site)


async def slow_bot(site):
    """A bot that does not read keeps its call, and one whose host is gone does not."""
    first, second = await Bot(8765).start(), await Bot(8766).start()
    studio = await start_agent(site, [first.url, second.url], "patience_s = 120")
    call = await place_call(studio)
    await echoes(call)
    first.process.send_signal(signal.SIGSTOP)

    def has_zero_window():
        return "persist" in "".join(run(" ".join(one.on_host) + " ss -tno") for one in site.nodes)

    await until("the bot's window is closed", has_zero_window)
    end = call.sent + 250
    await until("the caller has sent five more seconds", lambda: call.sent > end)
    first.process.send_signal(signal.SIGCONT)
    first.send({"event": "mark", "mark": {"name": "awake"}})
    await first.receives("mark", 0)
    assert not second.messages()
    run(f"""nft 'add table ip gone; add chain ip gone in {{ type filter hook input priority 0; }}
        add rule ip gone in ip daddr {HERE} tcp dport 8765 drop'""")
    await second.receives("start")
    await echoes(call)
    assert "no TCP acknowledgement" in "".join(written(one.name) for one in site.nodes)


async def vanished_caller(site):
    """A caller that sends no RTP is probed, and its stream ends only if it does not respond."""
    bot = await Bot(8765).start()
    studio = await start_agent(site, [bot.url])
    silent, gone = [await call_number(studio, bot, number) for number in (0, 1)]
    for call in (silent, gone):
        call.humming.cancel()
    gone.agent.socket.close()
    await silent.hears("OPTIONS", times=2, patience=120)
    await asyncio.wait_for(bot.receives("stop", 1), 120)
    assert not bot.messages("stop", 0) and not silent.count("BYE")


SCENES = {
    "stream-ends": intended_ends,
    "stream-slow-bot": slow_bot,
    "stream-vanished-caller": vanished_caller,
}
