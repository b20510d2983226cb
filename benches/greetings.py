"""Synthesises what people and mailboxes say when they answer a call, with flite's voices."""

import math
import random
import subprocess
import tempfile
from array import array
from dataclasses import dataclass

RATE = 8000
VOICES = "slt", "rms", "awb", "kal16"
# A bar is a pause, in which a person waits for the caller, or a mailbox changes its recording.
PEOPLE = (
    "Hello?",
    "Yes?",
    "Hi.",
    "Yeah, hello?",
    "Speaking.",
    "Good morning.",
    "Hello? | Hello?",
    "Hello? | Who is this? | Hello?",
    "Miller.",
    "Hello, this is Sarah.",
    "Johnson residence.",
    "Hey, what's up?",
    "Front desk, Maria speaking.",
    "Good afternoon, Riverside Dental.",
    "Hello, who am I speaking with?",
    "Sorry, one second. | Hello?",
    "This is Doctor Patel.",
    "Acme Plumbing, how can I help you?",
    "Good morning, Baker and Sons, Tom speaking.",
    "Thank you for calling City Garage, this is Ann, how can I help?",
)
MAILBOXES = (
    "Hi, this is John. I can't take your call right now. Leave a message and I'll call you back.",
    "The person you are calling is not available. | Please leave a message after the tone.",
    "Your call has been forwarded to an automatic voice message system. | Five five five, "
    "one two three four, | is not available. At the tone, please record your message.",
    "You have reached the Smith family. We are not at home. Please leave your name and number.",
    "Thank you for calling Riverside Dental. Our office is closed. Our hours are nine to five, "
    "Monday to Friday.",
    "Hello! | You have reached Emma's phone. Sorry I missed you, please try again later.",
    "Hey, it's Mike. Leave a message.",
    "Please leave your message for, | Susan Clark. | When you have finished, you may hang up.",
    "I am out of the office until Monday. For urgent matters, please call my colleague.",
    "The mailbox is full and cannot accept any messages at this time. Goodbye.",
)


@dataclass
class Greeting:
    is_person: bool
    has_beep: bool
    samples: list[int]


def synthesise(text: str, voice: str, stretch: float, level: float) -> list[int]:
    """Returns the speech in the telephone band, at this RMS level."""
    with tempfile.NamedTemporaryFile(suffix=".wav") as file:
        pace = "--setf", f"duration_stretch={stretch}"
        subprocess.run(["flite", "-voice", voice, *pace, "-t", text, "-o", file.name], check=True)
        output = f"-t s16 -r {RATE} - gain -3 sinc 300-3400".split()
        samples = array("h", subprocess.check_output(["sox", "-R", file.name, *output]))

    audible = [at for at, sample in enumerate(samples) if abs(sample) > 100]
    samples = samples[audible[0] : audible[-1]]
    gain = level * math.sqrt(len(samples)) / math.hypot(*samples)
    return [round(gain * sample) for sample in samples]


def greeting(number: int) -> Greeting:
    """Every third is a mailbox. The voice, pace, level, pauses, beep and noise vary."""
    source = random.Random(number)
    is_person = number % 3 != 0
    level = 32_768 * 10 ** (source.uniform(-30, -16) / 20)
    manner = source.choice(VOICES), source.uniform(0.85, 1.2), level

    def pause(shortest_s: float, longest_s: float) -> list[int]:
        return [0] * round(RATE * source.uniform(shortest_s, longest_s))

    samples = pause(0.1, 2)
    for part in source.choice(PEOPLE if is_person else MAILBOXES).split(" | "):
        samples += synthesise(part, *manner) + (pause(0.6, 1.5) if is_person else pause(0.3, 0.9))

    has_beep = not is_person and source.random() < 0.8
    if has_beep:
        step = math.tau * source.choice((440, 620, 850, 1000, 1400, 2000)) / RATE
        samples += [round(level * math.sin(step * at)) for at in range(len(pause(0.15, 0.7)))]

    noise = level * 10 ** (-source.uniform(12, 35) / 20)
    noisy = (sample + round(source.gauss(0, noise)) for sample in samples + pause(5, 5))
    return Greeting(is_person, has_beep, [max(-32_000, min(32_000, one)) for one in noisy])
