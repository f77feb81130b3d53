"""A simulated caller on a phone line. Speech takes as long as it would on a real line."""

from __future__ import annotations

import time
import wave
from array import array
from pathlib import Path

from speech import RATE, over_a_line, synthesize

BEGAN = time.monotonic()


def tell(text: str) -> None:
    print(f"{time.monotonic() - BEGAN:5.1f} s  {text}\n", end="", flush=True)


class Phone:
    def __init__(self, name: str, voice: str, wishes: list[str]) -> None:
        self.name = name
        self.failures: list[str] = []
        self.prompts = self.utterances = 0
        self.longest_silence = 0.0
        self._wishes = [(wish, over_a_line(synthesize(wish, voice))) for wish in wishes]
        self._said = ""
        self._recording: list[int] = []
        self._silent_since = 0.0

    def dial(self) -> None:
        self._silent_since = time.monotonic()

    def is_connected(self) -> bool:
        return bool(self._wishes)

    def play(self, text: str, audio: list[int]) -> None:
        self.prompts += 1
        self._transmit(f'menu to {self.name}: "{text}"', audio)

    def listen(self) -> list[int]:
        self.utterances += 1
        self._said, audio = self._wishes.pop(0)
        self._transmit(f'{self.name}: "{self._said}"', audio)
        return audio

    def note_understood(self, words: str) -> None:
        if words != self._said:
            self.fail(f'the menu has understood "{words}"')

    def fail(self, why: str) -> None:
        self.failures.append(why)
        tell(f"{self.name}: FAILED: {why}")

    def save(self, path: Path) -> None:
        """The recording has the pauses of the call, too."""
        with wave.open(str(path), "wb") as file:
            file.setparams((1, 2, RATE, 0, "NONE", ""))
            file.writeframes(array("h", self._recording).tobytes())

    def _transmit(self, line: str, audio: list[int]) -> None:
        silence = time.monotonic() - self._silent_since
        self.longest_silence = max(self.longest_silence, silence)
        self._recording += [0] * int(silence * RATE) + audio
        tell(line)
        time.sleep(len(audio) / RATE)
        self._silent_since = time.monotonic()
