"""Real speech engines: espeak-ng synthesizes, and pocketsphinx recognizes."""

from __future__ import annotations

import io
import random
import subprocess
import wave
from array import array
from collections.abc import Iterable

from pocketsphinx import Decoder  # type: ignore[import-not-found]

RATE = 16_000
"""Samples a second. Audio is a list of samples with 16 bits."""


def synthesize(text: str, voice: str) -> list[int]:
    command = ["espeak-ng", "--stdout", "--stdin", "-v", voice, "-s", "155", "-a", "70"]
    spoken = subprocess.run(command, input=text.encode(), capture_output=True, check=True).stdout
    with wave.open(io.BytesIO(spoken)) as file:
        samples = array("h", file.readframes(len(spoken)))
        step = file.getframerate() / RATE
    places = (divmod(at * step, 1) for at in range(int((len(samples) - 1) / step)))
    return [round(samples[int(at)] * (1 - to) + samples[int(at) + 1] * to) for at, to in places]


def over_a_line(audio: list[int]) -> list[int]:
    """Adds a pause on both sides, and noise. The recognizer was not trained on perfect silence."""
    noise, pause = random.Random(1), [0] * (RATE // 2)
    return [round(sample + noise.gauss(0, 25)) for sample in pause + audio + pause]


class Recognizer:
    """Understands one of some phrases. Each call needs its own."""

    def __init__(self, phrases: Iterable[str]) -> None:
        self._decoder = Decoder(lm=None, samprate=RATE, loglevel="FATAL")
        grammar = f"#JSGF V1.0; grammar menu; public <phrase> = {' | '.join(phrases)};"
        self._decoder.add_jsgf_string("menu", grammar)
        self._decoder.activate_search("menu")

    def recognize(self, audio: list[int]) -> str:
        self._decoder.start_utt()
        self._decoder.process_raw(array("h", audio).tobytes(), full_utt=True)
        self._decoder.end_utt()
        heard = self._decoder.hyp()
        return str(heard.hypstr) if heard else ""
