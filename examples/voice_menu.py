"""A menu that accepts speech or keys, and takes a transcribed message. See docs/agents.md.

    PYTHONPATH=clients/python python3 examples/voice_menu.py &
    callring dev http://127.0.0.1:9000/ --stt-url http://127.0.0.1:9200/inference

It offers only the keypad after two attempts, or if the recogniser fails.
"""

import re

from callring import App, Call

SPOKEN_ATTEMPTS = 2

app = App()


@app.on("incoming")
def offer_menu(call: Call) -> None:
    attempts = call.state.get("attempts", 0)
    call.state["attempts"] = attempts + 1

    if attempts < SPOKEN_ATTEMPTS:
        call.say("Say opening hours or press 1. Say leave a message or press 2.")
        call.collect(1, speech=True, language="en", hints=["opening hours", "leave a message"])
    elif attempts == SPOKEN_ATTEMPTS:
        call.say("Please use your keypad. For opening hours, press 1. For a message, press 2.")
        call.collect(1)
    else:
        finish(call)


@app.on("speech")
def choose(call: Call) -> None:
    # Recognisers add capitals and punctuation, and callers add words.
    words = set(re.findall(r"\w+", call.text.lower()))
    if words & {"open", "opening", "hours"}:
        announce_hours(call)
    elif "message" in words:
        take_message(call)
    else:
        offer_menu(call)


@app.on("digits", digits="1")
def announce_hours(call: Call) -> None:
    call.say("We are open from nine to five.")
    call.hangup()


@app.on("digits", digits="2")
def take_message(call: Call) -> None:
    call.say("Please speak now.")
    call.record("message", max_s=120, silence_s=5, end="#", transcribe=True, language="en")


@app.on("digits")
def retry(call: Call) -> None:
    if call.why == "failed":
        call.state["attempts"] = SPOKEN_ATTEMPTS
    offer_menu(call)


@app.on("recorded")
def finish(call: Call) -> None:
    call.say("Thank you. Goodbye.")
    call.hangup()


@app.on("transcribed")
def print_message(call: Call) -> None:
    # An event may be delivered twice, and then has the same id.
    print(call.id, "message:", f"no text ({call.error})" if call.error else call.text, flush=True)


if __name__ == "__main__":
    app.serve(9000)
