"""The handler of TERM exits with 0, which rolls the open transaction back."""

import signal
import sys

import holdfast_client
import psycopg2
import requests
from settings import BANK, JOB, RETRY


def pay(_: holdfast_client.Attempt) -> None:
    with psycopg2.connect("") as database, database.cursor() as cursor:
        cursor.execute("INSERT INTO payments VALUES (900)")
        requests.get(f"{BANK}/approval", timeout=30).raise_for_status()


signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
holdfast_client.Client().once(JOB, "1", pay, **RETRY)
