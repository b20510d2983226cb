"""A queue that announces each caller's position, and records the conversations.

    callring dev http://127.0.0.1:9000/
    python3 call_queue.py sip:bob@dev.test sip:carol@dev.test

The arguments are the agents. callring keeps the order, and rings the one that is idle longest.
"""

import sys

from callring import App, Call

AGENTS = sys.argv[1:]

app = App()


@app.on("incoming")
def arrive(call: Call) -> None:
    call.enqueue("support", agents=AGENTS or None, max_wait_s=600)


@app.on("queued")
@app.on("queue_position")
def announce(call: Call) -> None:
    call.say(f"You are number {call.position} in the queue.")


@app.on("dequeued", why="connected")
def record(call: Call) -> None:
    call.record("conversation", channels=2)


@app.on("dequeued", why="full")
@app.on("dequeued", why="timeout")
def apologise(call: Call) -> None:
    call.say("All our agents are busy. Please call again later.")
    call.hangup()


if __name__ == "__main__":
    app.serve(9000)
