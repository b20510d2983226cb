"""Calls on three members write one shared record, which then survives the loss of a member."""

import asyncio

from hosts import until

from .stage import URL, Server, start, uri


def step(event):
    """Adds the call's key to the record. A write that has lost to another call's is repeated."""
    if event["event"] == "incoming":
        return {"do": [{"answer": {}}, {"shared": {"name": "calls"}}]}
    if event["event"] != "shared" or event["call"] in (event["value"] or []):
        return {}
    if "error" in event:
        return {"do": [{"shared": {"name": "calls"}}]}
    value = [*(event["value"] or []), event["call"]]
    return {"do": [{"shared": {"name": "calls", "value": value, "if_version": event["version"]}}]}


async def shared_records(site):
    phone, first, *_ = await start(site, 3, URL)
    app = await Server(step).listen()

    async def add_calls(count):
        await asyncio.gather(*(phone.call(uri()) for _ in range(count)))
        keys = sorted({event["call"] for event in app.had(event="incoming")})

        def has_all():
            return any(sorted(event["value"] or []) == keys for event in app.had(event="shared"))

        await until("the record has each call once", has_all)

    await add_calls(6)
    first.kill()
    await site.meet()
    await add_calls(3)


SCENES = {"app-shared-records": shared_records}
