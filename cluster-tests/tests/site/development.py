"""`callring dev` serves a webhook application and a bot, and leaves nothing behind."""

import re
import signal
import subprocess
import sys
from pathlib import Path

from agent import Agent
from hosts import HERE, PASSWORD, run, secret, spawn, until, written
from prompts import samples_of
from streams import Bot, echoes
from studio import TOP, Puppet, Voice


async def start(site, log, *arguments):
    process = spawn(log, site.binary, "dev", *arguments, "--sip", f"{HERE}:5060", TMPDIR="tmp")
    await until("it prints the address to call", lambda: f"sip:dev@{HERE}:5060" in written(log))
    return process


async def place_call(port):
    agent = Agent("bob", doors=lambda: [HERE])
    agent.new_call = lambda *words: Voice(*words, hz=400)
    return await (await agent.listen((HERE, port))).call(f"sip:dev@{HERE}")


async def stop(process):
    process.send_signal(signal.SIGINT)
    await until("it exits", lambda: process.poll() is not None)
    assert not list(Path("tmp").iterdir()) and ":5060" not in run("ss -lun")
    assert ":2223" not in run("ss -lun")


async def quick_start(site):
    """Runs the first program of docs/applications.md as it is printed."""
    page = (TOP / "docs/applications.md").read_text()
    Path("ivr.py").write_text(re.findall(r"```python\n(.*?)```", page, re.S)[0])
    spawn("ivr", sys.executable, "ivr.py", PYTHONPATH=str(TOP / "clients/python"))
    process = await start(site, "quick", "http://127.0.0.1:9000/")
    call = await place_call(6002)
    await until("the menu plays", lambda: "For sales" in written("quick"))
    await call.press(2)
    await until("the hours play", lambda: "nine to five" in written("quick"))
    await stop(process)
    await until("the caller gets a BYE", lambda: call.count("BYE"))

    command = [site.binary, "dev", "http://127.0.0.1:9000/"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        process.stdout.close()
        await until("it exits without a reader", lambda: process.poll() is not None)


async def development(site):
    Path("tmp").mkdir()
    secret("secret", PASSWORD)
    app, url = Puppet(), f"http://{HERE}:9000/"
    app.orders["dev"] = [
        [{"say": "Guten Tag.", "language": "de"}],
        [{"record": {}}],
        [{"sing": {}}],
    ]
    process = await start(site, "menu", url, "--set", 'secret_file = "secret"')
    call = await place_call(6000)

    def loud_packets():
        return sum(max(samples_of(call, one[2])) > 2000 for one in call.packets)

    await until("speech is received", lambda: loud_packets() > 10)
    for digit in (1, 2):
        await call.press(digit)
    await until("the mistake is explained", lambda: "sing: unknown name" in written("menu"))
    await call.end()
    await until("the recording is saved", lambda: list(Path("recordings").glob("*-call.wav")))
    assert "→ digits {" in written("menu") and '{"record":{}}' in written("menu")
    await stop(process)

    await quick_start(site)

    process = await start(site, "agent", (await Bot(8765).start()).url)
    await echoes(await place_call(6001))
    await stop(process)

    for arguments, advice in (
        ([url], "apt install --no-install-recommends rtpengine-daemon"),
        ([url], "apt install espeak-ng"),
        (["localhost:9000"], "expected a URL"),
        ([url, "--set", "hold=music.wav"], "with quotes around a text"),
    ):
        command = [site.binary, "dev", *arguments]
        done = subprocess.run(
            command, env={"PATH": ""}, capture_output=True, text=True, check=False
        )
        assert done.returncode == 1 and advice in done.stdout + done.stderr, done


SCENES = {"development": development}
