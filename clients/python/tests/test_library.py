"""The README, the stories that the real core plays too, and who may ask."""

import hmac
import json
import os
import re
import runpy
import time
import unittest
import warnings
from pathlib import Path
from unittest import mock

from callring import App, Call
from callring.filters import FIELDS
from callring.testing import FakeCall

HERE = Path(__file__).parents[1]


class Library(unittest.TestCase):
    def test_readme(self):
        exec("".join(re.findall(r"```python\n(.*?)```", (HERE / "README.md").read_text(), re.S)), {})

    def test_stories(self):
        complete = json.loads((HERE / "../stories.json").read_text())
        more = json.loads(Path(file).read_text()) if (file := os.environ.get("MORE_STORIES")) else {}
        for name, story in {**complete, **more}.items():
            heard = [one for one in story if "hear" in one] + [{"hear": {"event": "over"}}]

            def step(event):
                expected = heard[event["n"] - 1]
                self.assertEqual(event, {**event, **expected["hear"]}, name)
                self.assertEqual(event.get("prompt_failed", {}).get("name"), expected.get("failed_prompt"))
                return {"do": expected.get("do")}
            call = FakeCall(step, missing=["missing"])
            for (act, what), in (one.items() for one in story if "hear" not in one):
                getattr(call, act)(what)
            self.assertTrue(call.over if name in complete else len(call.events) == len(heard) - 1, name)

    def test_audio_stories(self):
        stories = json.loads(Path(file).read_text()) if (file := os.environ.get("AUDIO_STORIES")) else {}
        for name, story in stories.items():
            with self.subTest(name), warnings.catch_warnings():
                warnings.simplefilter("ignore")
                self.play_audio_story(story)

    def play_audio_story(self, story):
        call = FakeCall(lambda event: {"do": [{"answer": {}}] if event["n"] == 1 else event.get("body")})
        seen = 1
        for at, ((act, what),) in enumerate(one.items() for one in story):
            if act == "audio":
                events = [" ".join(one[field] for field in ("event", "leg", "name", "room", "why") if field in one)
                          for one in call.events[seen:] if one["event"] != "signal"]
                actual = {"hears": {key: sorted(sources) for key, sources in call.hears.items() if sources},
                          "recordings": call.recordings, "room_recordings": call.room_recordings,
                          "events": sorted(events)}
                self.assertEqual(actual, what, story[:at])
                seen = len(call.events)
            elif act == "close_stream":
                call.close_stream(what[0], name=what[1])
            elif act == "control_recording":
                call.control_recording(*what)
            else:
                getattr(call, "signal" if act == "respond" else act)(what)

    def test_vocabulary(self):
        schema = json.loads((HERE / "../../docs/api/exchange.schema.json").read_text())["$defs"]
        for event in schema["event"]["oneOf"]:
            App().on(event["properties"]["event"]["const"])
            self.assertLessEqual(set(event["properties"]), {*Call.__annotations__, "from"})
        for command in schema["command"]["oneOf"]:
            verb, = command["required"]
            own = {name.rstrip("_") for name in getattr(Call, verb).__annotations__}
            self.assertLessEqual(set(command["properties"][verb].get("properties", ())), {*own, "leg"})

    def test_filters_allow_exactly_the_fields_and_values_of_the_schema(self):
        schema = json.loads((HERE / "../../docs/api/exchange.schema.json").read_text())["$defs"]
        for event in schema["event"]["oneOf"]:
            fields = {name + "_" * (name == "from"): kind for name, kind in event["properties"].items()}
            name = fields.pop("event")["const"]
            self.assertEqual(fields.keys(), FIELDS[name].keys())
            for field, kind in fields.items():
                for value in kind.get("enum", ()) if isinstance(kind, dict) else ():
                    App().on(name, **{field: value})

    def test_filter_that_never_matches_gets_a_warning(self):
        for event, fields, reason in [
            ("digits", {"digits": 1}, "expected a string of DTMF digits"),
            ("digits", {"digits": re.compile("1")}, "never matches"),
            ("digits", {"digit": "1"}, "no field 'digit'"),
            ("digits", {"why": "timeout"}, "'time'"),
            ("failed", {"status": "486"}, "expected a number"),
            ("timer", {"leg": "caller"}, "no field 'leg'"),
            ("timer", {"name": lambda name: True}, "expected a string"),
            ("incoming", {"from": "sip:a@b"}, "from_"),
        ]:
            self.assertWarnsRegex(UserWarning, reason, App().on, event, **fields)
        App().on("left", digits=None, fallback=False, state={"step": 1})

    def test_double_rejects_a_detection_that_a_node_could_not_have(self):
        for detect in True, {"messageEnd": True}:
            self.assertRaisesRegex(AssertionError, "detect", FakeCall, App(), order={"to": "sip:a@b", "detect": detect})
        call = FakeCall(App(), order={"to": "sip:a@b", "detect": {}})
        call.pick_up()
        self.assertRaisesRegex(AssertionError, "machine_start", call.detect, "machine_end_beep")

    def test_answer_cuts_a_prompt_on_request(self):
        for option, setting, is_cut in [(True, False, True), (None, True, True), (False, True, False)]:
            app = App()

            @app.on("incoming")
            def queue(call, option=option):
                call.play("music")
                call.dial("sip:b@c", join="caller", cut_prompt=option)

            call = FakeCall(app, cut_prompts=setting)
            call.pick_up()
            self.assertEqual(bool(call.joined), is_cut)

    def test_replaced_prompt_is_not_heard_and_join_waits_for_the_announcement(self):
        app = App()

        @app.on("incoming")
        def announce(call):
            call.play("a")
            call.say("Hello")
            call.dial("sip:b@c", join="caller")

        with self.assertWarnsRegex(UserWarning, "replaced in the same response"):
            call = FakeCall(app)
        call.pick_up()
        self.assertEqual((call.heard["caller"], call.joined), (["say:Hello"], set()))
        call.wait(1)
        self.assertEqual(call.joined, {"caller", "callee"})

    def test_room_gets_ringback_passes_digits_and_cancels_a_ringing_leg_at_its_end(self):
        app, alone = App(), App()

        @app.on("incoming")
        def dial(call):
            call.conference("r", pass_digits=True)
            for leg in "menu", "late":
                call.dial("sip:b@c", as_=leg, early_media=True)
                call.conference("r", leg=leg, pass_digits=True)

        call = FakeCall(app)
        self.assertEqual(call.hears, {"caller": {"late", "menu"}})
        call.pick_up("menu")
        call.press("12")
        self.assertEqual(call.passed_digits, {"menu": "12"})
        call.end_conference("r")
        self.assertEqual(call.legs, {"caller": "up", "menu": "up"})

        alone.on("incoming")(lambda call: call.dial("sip:b@c", as_="menu", early_media=True))
        self.assertRaisesRegex(AssertionError, "early_media requires join", FakeCall, alone)

    def test_fifth_listener_fails_and_paused_recording_outlasts_silence(self):
        app = App()

        @app.on("incoming")
        def listen(call):
            for name in "abcde":
                call.stream(name=name, listen="inbound")
            call.record("message", silence_s=2)
            call.pause_recording()

        call = FakeCall(app)
        call.fail_stream(name="b")
        call.stay_silent(5)
        self.assertEqual([(one["name"], one["why"]) for one in call.events[1:]], [("e", "failed"), ("b", "failed")])
        self.assertEqual((list(call.listeners["caller"]), call.recordings), (["a", "c", "d"], {"message": "paused"}))

    def test_example_hands_a_call_from_a_bot_to_a_person(self):
        with mock.patch("sys.argv", ["", "ws://bot/", "ws://text/", "sip:agent@a"]):
            call = FakeCall(runpy.run_path(str(HERE / "../../examples/bot_handover.py"))["app"])
        call.wait(1)
        call.signal("person")
        call.refuse("agent")
        self.assertEqual((call.hears["caller"], call.conferences), ({"bot:caller"}, {}))
        call.signal("person")
        call.pick_up("agent")
        self.assertEqual(call.hears["listener:caller:transcript"], {"caller", "agent", "bot:caller"})
        self.assertNotIn("streamed", [one["event"] for one in call.events])
        call.signal("leave")
        call.signal("pause")
        self.assertEqual((call.hears["caller"], call.recordings), ({"agent"}, {"call": "paused"}))
        call.hang_up("agent")
        self.assertTrue(call.over)

    def test_cough_repeats_the_prompt_without_barge_in(self):
        app, wrong = App(), App()
        app.on("incoming")(lambda call: (call.play("menu"), call.collect(speech=True)))
        call = FakeCall(app)
        call.speak("")
        call.speak("early")
        call.wait(1)
        call.speak("late", confidence=0.5)
        self.assertEqual(call.heard["caller"], ["menu", "menu"])
        self.assertEqual([(event["text"], event["confidence"]) for event in call.events[1:]], [("late", 0.5)])

        wrong.on("incoming")(lambda call: call.collect(hints=["sales"]))
        self.assertRaisesRegex(AssertionError, "hints requires", FakeCall, wrong)

    def test_example_menu_takes_speech_falls_back_to_keys_and_prints_a_message(self):
        app = runpy.run_path(str(HERE / "../../examples/voice_menu.py"))["app"]
        call = FakeCall(app)
        call.speak("Your opening Hours, please.")
        self.assertIn("nine to five", call.heard["caller"][-1])

        call = FakeCall(app)
        call.speak("Yours?")
        call.wait(60)
        self.assertEqual([command["collect"].get("speech") for command in call.commands if "collect" in command], [True, True, None])
        self.assertTrue(call.over)

        call = FakeCall(app)
        call.fail_speech()
        call.speak("hours")
        call.press("2")
        call.wait(5)
        call.hang_up()
        with mock.patch("builtins.print") as printed:
            call.transcribe("Call me", last=False)
            self.assertFalse(call.over)
            call.transcribe("back.")
        self.assertEqual([line.args[-1] for line in printed.mock_calls], ["Call me", "back."])
        self.assertTrue(call.over)

    def test_forged_old_and_unreadable(self):
        app, now = App(secret="s", version="2", reads=["1"]), int(time.time())
        for secret, at, version, status in [(b"s", now, "1", 200), (b"x", now, "1", 401),
                                            (b"s", now - 900, "1", 401), (b"s", now, "3", 421)]:
            body = json.dumps({"event": "left", "state": {}, "state_version": version}).encode()
            mac = hmac.digest(secret, b"%d." % at + body, "sha256").hex()
            self.assertEqual(app.respond(body, f"t={at}, v1=00, v1={mac}")[0], status)
        self.assertEqual(app.respond(b"{}", None)[0], 401)

    def test_each_line_of_a_secret_file_is_a_secret(self):
        app, now = App(secret="\ufeffold \r\n\r\nnew\r\n"), int(time.time())
        for secret, is_valid in (b"old", True), (b"new", True), (b"", False), (b"old\nnew", False):
            mac = hmac.digest(secret, b"%d.{}" % now, "sha256").hex()
            self.assertEqual(app.is_signed(b"{}", f"t={now}, v1={mac}"), is_valid, secret)
        self.assertRaisesRegex(ValueError, "empty", App, secret="\ufeff\r\n")

    def test_example_queue_announces_positions_records_and_apologises(self):
        with mock.patch("sys.argv", ["", "sip:ann@a"]):
            app = runpy.run_path(str(HERE / "../../examples/call_queue.py"))["app"]
        call = FakeCall(app)
        self.assertEqual(call.queues["caller"]["agents"], ["sip:ann@a"])
        call.move_in_queue(2)
        self.assertEqual(call.heard["caller"][-1], "say:You are number 2 in the queue.")
        call.connect_agent("sip:ann@a")
        self.assertEqual((call.joined, call.queues, call.recordings), ({"caller", "agent"}, {}, {"conversation": "running"}))
        call.hang_up("agent")
        self.assertTrue(call.over)

        full, late = FakeCall(app), FakeCall(app)
        full.fill_queue()
        for call, seconds in (full, 1), (late, 601):
            call.wait(seconds)
            self.assertTrue(call.over and "busy" in call.heard["caller"][-1])
