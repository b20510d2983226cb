"""A bot takes a call, brings in a person and leaves, while the call is transcribed and recorded.

    callring dev http://127.0.0.1:9000/
    python3 bot_handover.py ws://127.0.0.1:8765/ ws://127.0.0.1:8766/ sip:bob@dev.test

The arguments are the bot, the transcriber and the person. The bot, or `callring signal`, sends the
call the signals "person" and "leave", and "pause" and "resume" around a card number:

    callring signal KEY '"person"'
"""

import sys

from callring import App, Call

BOT, TRANSCRIBER, AGENT = sys.argv[1:4]

app = App()


@app.on("incoming")
def greet(call: Call) -> None:
    call.state = {"from": call.from_}
    call.record(scope="leg", prompts=True)
    call.stream(TRANSCRIBER, name="transcript", listen="both")
    call.say("This call is recorded.")
    call.stream(BOT)


@app.on("signal", body="person")
def bring_in_person(call: Call) -> None:
    if "agent" not in call.legs:
        call.conference(call.call, bot={"url": BOT}, end_on_exit=True)
        call.dial(AGENT, as_="agent", from_=call.state["from"], early_media=True)
        call.conference(call.call, leg="agent", end_on_exit=True)


@app.on("signal", body="leave")
def remove_bot(call: Call) -> None:
    call.stop("stream")


@app.on("signal", body="pause")
def pause(call: Call) -> None:
    call.pause_recording()


@app.on("signal", body="resume")
def resume(call: Call) -> None:
    call.resume_recording()


@app.on("streamed", name=None)
def end_if_alone(call: Call) -> None:
    if "agent" not in call.legs:
        call.hangup()


@app.on("failed")
def return_to_bot(call: Call) -> None:
    call.stream(BOT, leg="caller")


@app.on("conference_left", why="ended")
def hang_up(call: Call) -> None:
    call.hangup()


if __name__ == "__main__":
    app.serve(9000)
