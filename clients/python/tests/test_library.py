"""The README, the stories that the real core plays too, and who may ask."""

import hmac
import json
import re
import time
import unittest
from pathlib import Path

from callring import App, Call
from callring.testing import FakeCall

HERE = Path(__file__).parents[1]


class Library(unittest.TestCase):
    def test_readme(self):
        exec("".join(re.findall(r"```python\n(.*?)```", (HERE / "README.md").read_text(), re.S)), {})

    def test_stories(self):
        for name, story in json.loads((HERE / "../stories.json").read_text()).items():
            heard = [one for one in story if "hear" in one] + [{"hear": {"event": "over"}}]

            def step(event):
                expected = heard[event["n"] - 1]
                self.assertEqual(event, {**event, **expected["hear"]}, name)
                return {"do": expected.get("do")}
            call = FakeCall(step)
            for (act, what), in (one.items() for one in story if "hear" not in one):
                getattr(call, act)(what)
            self.assertTrue(call.over, name)

    def test_vocabulary(self):
        schema = json.loads((HERE / "../../docs/api/exchange.schema.json").read_text())["$defs"]
        for event in schema["event"]["oneOf"]:
            App().on(event["properties"]["event"]["const"])
            self.assertLessEqual(set(event["properties"]), {*Call.__annotations__, "from"})
        for command in schema["command"]["oneOf"]:
            verb, = command["required"]
            own = {name.rstrip("_") for name in getattr(Call, verb).__annotations__}
            self.assertLessEqual(set(command["properties"][verb].get("properties", ())), {*own, "leg"})

    def test_forged_old_and_unreadable(self):
        app, now = App(secret="s", version="2", reads=["1"]), int(time.time())
        for secret, at, version, status in [(b"s", now, "1", 200), (b"x", now, "1", 401),
                                            (b"s", now - 900, "1", 401), (b"s", now, "3", 421)]:
            body = json.dumps({"event": "left", "state": {}, "state_version": version}).encode()
            mac = hmac.digest(secret, b"%d." % at + body, "sha256").hex()
            self.assertEqual(app.respond(body, f"t={at}, v1=00, v1={mac}")[0], status)
        self.assertEqual(app.respond(b"{}", None)[0], 401)
