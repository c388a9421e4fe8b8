"""A pool of threads handles three copies of one message."""

from concurrent.futures import ThreadPoolExecutor

import holdfast_client
import requests
from settings import BANK, JOB


def pay(_: holdfast_client.Attempt) -> None:
    requests.post(f"{BANK}/payments", timeout=60).raise_for_status()


with holdfast_client.connect() as hf, ThreadPoolExecutor() as pool:
    for handled in [pool.submit(hf.once, JOB, "1", pay) for _ in range(3)]:
        handled.result()
