"""The work returns a dict of futures, or the result of a command, without looking at them."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import holdfast_client
from settings import JOB


def work(attempt: holdfast_client.Attempt) -> object:
    if attempt.number == 1:
        return {pool.submit(subprocess.check_call, it): it for it in ("true", "false")}
    return subprocess.run("exit 1" if attempt.number == 2 else "echo 900 > report", shell=True)


with holdfast_client.connect() as hf, ThreadPoolExecutor() as pool:
    hf.once(JOB, "1", work, retry_pause=0.1)
