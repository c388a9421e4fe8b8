"""The cluster goes away during the payment, so the result is recorded after the hold has ended."""

import holdfast_client
import requests
from settings import BANK, JOB, RETRY


def pay(_: holdfast_client.Attempt) -> None:
    requests.post(f"{BANK}/payments", timeout=30).raise_for_status()


with holdfast_client.connect(ttl=20, grace=10) as hf:
    hf.once(JOB, "1", pay, **RETRY)
