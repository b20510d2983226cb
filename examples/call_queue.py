"""A queue without a database: positions, ring-all, a whisper and a recording.

    callring dev http://127.0.0.1:9000/
    python3 call_queue.py sip:bob@dev.test sip:carol@dev.test

The shared record `queue` maps the key of each waiting call to its arrival and to when it was last
seen. The first call rings all agents.
"""

import sys
import time

from callring import App, Call

AGENTS = {f"agent{number}": uri for number, uri in enumerate(sys.argv[1:], 1)}
REFRESH_S = 10
# A call that has not refreshed its entry for this long has been lost.
EXPIRY_S = 6 * REFRESH_S

app = App()


def is_waiting(call: Call) -> bool:
    return "caller" in call.legs and "agent" not in call.state


@app.on("incoming")
def arrive(call: Call) -> None:
    call.state = {"since": time.time(), "position": None, "from": call.from_}
    call.hold()
    refresh(call)


@app.on("timer")
@app.on("signal")
def refresh(call: Call) -> None:
    if is_waiting(call):
        call.timer("refresh", REFRESH_S)
        call.shared("queue")


@app.on("shared")
def update(call: Call) -> None:
    """Corrects this call's entry. A write that has lost to another call's leads here again."""
    now = time.time()
    queue = {key: one for key, one in (call.value or {}).items() if now < one[1] + EXPIRY_S}
    order = sorted(queue, key=lambda key: (queue[key][0], key))
    if call.error:
        print("cannot reach the queue:", call.error, flush=True)
    elif not is_waiting(call):
        if queue.pop(call.call, None):
            call.shared("queue", queue, if_version=call.version)
        elif call.written:
            for key in order[:5]:
                call.tell(key, "the queue has moved")
    elif call.call not in queue or now > queue[call.call][1] + 2 * REFRESH_S:
        queue[call.call] = [round(call.state["since"], 3), round(now)]
        call.shared("queue", queue, if_version=call.version)
    else:
        wait(call, order.index(call.call) + 1)


def wait(call: Call, position: int) -> None:
    if position != call.state["position"]:
        call.state["position"] = position
        call.say(f"You are number {position} in the queue.", leg="caller")
    if position == 1:
        for name, uri in AGENTS.items():
            if name not in call.legs:
                call.dial(uri, as_=name, from_=call.state["from"], ring_s=20)


@app.on("answered")
def connect(call: Call) -> None:
    agent = str(call.leg)
    if not is_waiting(call):
        call.hangup(agent)
    elif agent in call.legs:
        call.state["agent"] = agent
        call.say("A caller from the queue.", leg=agent)
        call.join("caller", agent)
        call.record("conversation", scope="leg", channels=2, leg="caller")
        for other in call.legs.keys() - {"caller", agent}:
            call.hangup(other)
        leave_queue(call)


@app.on("left", leg="caller")
def abandon(call: Call) -> None:
    call.hangup()
    leave_queue(call)


def leave_queue(call: Call) -> None:
    call.timer("refresh", None)
    call.shared("queue")


if __name__ == "__main__":
    app.serve(9000)
