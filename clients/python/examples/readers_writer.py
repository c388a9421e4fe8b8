"""Writes alone, and reads beside other readers."""

import holdfast_client

with holdfast_client.connect() as hf:
    with hf.lock("catalog", wait=30) as held:
        edition = int(held.get("editions/catalog") or 0) + 1
        held.put("editions/catalog", str(edition))
        print(f"wrote edition {edition} with token {held.token}", flush=True)
        held.downgrade()  # Readers may enter now, but no writer comes between.
        held.sleep(0.2)

    with hf.read("catalog", wait=30) as held:
        edition = int(held.get("editions/catalog") or 0)
        print(f"read edition {edition} with token {held.token}", flush=True)
