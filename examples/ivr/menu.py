"""The phone menu. This is all that an engine has to do about licenses."""

from __future__ import annotations

import leasehold
from phone import Phone
from speech import Recognizer, synthesize

ASR, TTS = "asr.tier1", "tts.emma"
ANSWERS = {
    "check my balance": "Your balance is forty two dollars.",
    "pay my bill": "Your bill is paid. Thank you.",
    "report a problem": "We are sorry. A technician will call you.",
    "speak to an agent": "An agent will call you back.",
    "no": "Goodbye.",
}


def answer(phone: Phone, recognizer: Recognizer, licenses: leasehold.Client) -> None:
    try:
        license = licenses.checkout([ASR, TTS], wait=2)
    except (leasehold.Denied, leasehold.Unavailable) as error:
        # A real menu would go on with recorded prompts and keys.
        phone.fail(str(error))
        return

    def say(text: str) -> None:
        phone.play(text, synthesize(text, "en-us+f3"))
        license.report(TTS, syntheses=1)

    def hear() -> str:
        words = recognizer.recognize(phone.listen())
        license.report(ASR, recognitions=1)
        return words

    def on_change(is_valid: bool) -> None:
        if not is_valid:
            phone.fail("the license has lapsed")

    # The client renews the license during this block, at whichever node is up.
    with license:
        license.watch(on_change)
        say("Welcome to Example Bank. How can I help you?")
        while phone.is_connected():
            words = hear()
            phone.note_understood(words)
            reply = ANSWERS.get(words, "I did not understand that.")
            say(reply if words == "no" else f"{reply} Anything else?")
