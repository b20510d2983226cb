"""Prompts of several segments, on nodes to which an engine cannot connect."""

import struct
from itertools import pairwise
from pathlib import Path

from hosts import Site, run, until, written
from prompts import call_with
from studio import Puppet, Studio, Voice

# The frames between the starts of two segments, and in one segment.
STRIDE, SEGMENT = 240, 380
PCMA = 8


def write_numbered(path: str, frames: int) -> None:
    """Writes A-law in which each frame of 20 ms consists of its number."""
    data = b"".join(struct.pack("!I", number) * 40 for number in range(frames))
    write_alaw(path, data)


def write_alaw(path: str, data: bytes) -> None:
    """Writes a WAV file that a node plays without converting it."""
    header = struct.pack("<4sI8sI", b"RIFF", 36 + len(data), b"WAVEfmt ", 16)
    header += struct.pack("<HHIIHH4sI", 6, 1, 8000, 8000, 1, 8, b"data", len(data))
    Path(path).write_bytes(header + data)


def numbers(call: Voice) -> list[int]:
    payloads = (payload for _, _, payload in call.packets)
    return [int.from_bytes(payload[:4], "big") for payload in payloads if payload[0] == 0]


async def advances(call: Voice, frames: int) -> None:
    target = max(numbers(call), default=0) + frames
    await until(f"frame {target} arrives", lambda: max(numbers(call), default=0) >= target)


def drop(host: str, match: str) -> None:
    """Drops matching packets that enter or leave a host."""
    chains = "".join(
        f"chain {hook} {{ type filter hook {hook} priority 0; {match} drop; }}; "
        for hook in ("input", "output")
    )
    run(f"ip netns exec {host} nft 'table ip faults {{ {chains} }}'")


async def open_studio(site: Site) -> tuple[Studio, Puppet]:
    app = Puppet()
    studio = await Studio(site).open(app.table, {"a": (400, 120)})
    write_numbered("sounds/numbered.wav", 104_857)  # The largest file that is accepted.
    for node in site.nodes:
        drop(node.name, "iifname eth0 tcp flags syn / syn,ack")
    return studio, app


async def failover(site: Site) -> None:
    """A prompt loses no frame between segments, and continues after its owner has vanished."""
    studio, app = await open_studio(site)
    call = await call_with(studio, app, "plays", {"play": "numbered.wav"}, law=PCMA, hz=500)
    held = await call_with(studio, app, "held", {"play": "a.wav"})
    await held.gets(400)
    await held.does("INVITE", "sendonly")

    def has_exact_boundary() -> bool:
        pairs = pairwise(numbers(call))
        steps = [after - before for before, after in pairs if after and after % STRIDE == 0]
        return steps.count(1) > len(steps) / 2

    await until("a segment follows without a lost or repeated frame", has_exact_boundary)
    site.holder.away()
    site.move_to(site.living()[0])
    await advances(call, SEGMENT + 25)
    jumps = [pair for pair in pairwise(numbers(call)) if abs(pair[1] - pair[0]) > 50]
    assert not jumps, jumps

    await held.does("INVITE")
    await held.gets(400)
    assert not site.metric("service_errors_total")


async def cut_off(site: Site) -> None:
    """An owner that reaches only the engine does not play over its successor's prompt."""
    studio, app = await open_studio(site)
    call = await call_with(studio, app, "plays", {"play": "a.wav"}, law=PCMA, hz=500)
    await call.gets(400)
    owner, other, _ = site.nodes
    drop(owner.name, "udp dport 7060")
    drop(owner.name, "tcp sport 2224")
    site.move_to(other)

    app.orders["plays"] = [[{"play": "numbered.wav"}]]
    await call.press(1)
    await advances(call, 25)
    others = len(call.packets) - len(numbers(call))
    await advances(call, STRIDE)
    assert len(call.packets) - len(numbers(call)) == others


async def no_fragments(site: Site) -> None:
    """Prompts also play through a network that drops IP fragments."""
    studio, app = await open_studio(site)
    drop(site.holder.name, "udp dport 2223 ip length > 1500")

    call = await call_with(studio, app, "plays", {"play": "numbered.wav"}, law=PCMA)
    await advances(call, 100)
    assert "allow IP fragments" in written(site.holder.name)


SCENES = {
    "sound-segments-failover": failover,
    "sound-segments-cut-off": cut_off,
    "sound-segments-no-fragments": no_fragments,
}
