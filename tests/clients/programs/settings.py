"""The settings of the programs in Python."""

import os

JOB, BANK = os.environ["JOB"], os.environ["BANK"]
RETRY = {"retry_pause": float(os.environ["PAUSE"])} if os.environ["PAUSE"] else {}
