"""A three-way warm transfer, and a supervisor who listens, coaches and joins in.

    python3 contact_centre.py sip:bob@dev.test sip:carol@dev.test &
    callring dev http://127.0.0.1:9000/

The caller, the agent and the expert are then the first three tabs of the phone.

Each caller has a room, named after the call's key. The agent presses 1 to consult the expert while
the caller is on hold, presses 2 to bring the caller back, and hangs up to complete the transfer.

A supervisor calls sip:supervisor@… and listens to the latest call. 1 coaches the agent, and 2
speaks to all. Let only trusted callers reach that address.
"""

import sys

from callring import App, Call

AGENT, EXPERT = sys.argv[1:3]
A_DAY_S = 86_400

app = App()


def dial_into_room(call: Call, to: str, leg: str, *, has_ringback: bool = False) -> None:
    call.dial(to, as_=leg, from_=call.state["from"], early_media=has_ringback)
    call.conference(call.call, leg=leg)


@app.on("incoming")
def arrive(call: Call) -> None:
    if call.uri.startswith("sip:supervisor@"):
        call.shared("latest")
        return
    call.state = {"from": call.from_}
    call.conference(call.call, end_on_exit=True)
    dial_into_room(call, AGENT, "agent")
    call.shared("latest", call.call)


@app.on("shared", written=False)
def supervise(call: Call) -> None:
    if call.value is None:
        call.reject(404)
        return
    call.state = {"room": call.value}
    call.conference(call.value, muted=True, coach={"call": call.value, "leg": "agent"})
    call.collect(1, first_s=A_DAY_S)


@app.on("conference_joined", participants=1)
def leave_empty_room(call: Call) -> None:
    if "room" in call.state:  # The call that this supervisor would have heard has ended.
        call.hangup()


@app.on("answered", leg="agent")
def await_digit(call: Call) -> None:
    call.collect(1, first_s=A_DAY_S)


@app.on("digits", leg="agent")
def transfer(call: Call) -> None:
    if call.digits == "1" and "expert" not in call.legs:
        call.conference(call.call, hold=True, leg="caller")
        dial_into_room(call, EXPERT, "expert", has_ringback=True)
    elif call.digits == "2":
        call.conference(call.call, hold=False, leg="caller")
    await_digit(call)


@app.on("digits", leg="caller")
def change_role(call: Call) -> None:
    room = call.state["room"]
    coach = None if call.digits == "2" else {"call": room, "leg": "agent"}
    call.conference(room, muted=call.digits not in ("1", "2"), coach=coach)
    await_digit(call)


@app.on("failed")
@app.on("left")
def continue_or_end(call: Call) -> None:
    if "caller" in call.legs and len(call.legs) > 1:
        call.conference(call.call, hold=False, leg="caller")
    else:
        call.hangup()


@app.on("conference_left", why="ended")
@app.on("conference_left", why="removed")
@app.on("conference_left", why="full")
@app.on("conference_left", why="failed")
def hang_up(call: Call) -> None:
    call.hangup(call.leg)


if __name__ == "__main__":
    app.serve(9000)
