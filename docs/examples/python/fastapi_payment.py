"""A FastAPI handler that pays each invoice once: see docs/guide/recipes.md.

`jobs` is your own module: `charge` calls your payment service.
"""

from fastapi import FastAPI, HTTPException
from holdfast_client import Busy, LockLost, Unavailable, Unrecorded, aio
from jobs import charge

api = FastAPI()
hf = aio.Client(ttl=90)


@api.post("/invoices/{number}")
async def pay(number: int) -> dict[str, bool]:
    async def transfer(attempt: aio.Attempt) -> None:
        await attempt.to_thread(charge, number, idempotency_key=attempt.id)

    try:
        done = await hf.once(f"invoice/{number}", f"pay-{number}", transfer, attempts=None, wait=5)
    except Busy as error:
        raise HTTPException(409, "this invoice is being paid: ask again") from error
    except (Unavailable, LockLost, Unrecorded) as error:
        raise HTTPException(503, "this payment is not confirmed: ask again") from error
    return {"paid": True, "duplicate": not done.ran}
