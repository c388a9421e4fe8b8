"""Fences a JSON object in S3: see docs/guide/fencing.md. Needs boto3 1.35.69 or later.

The token is part of the object's content. A change of metadata alone can leave the ETag as it was,
and the former holder's conditional write would then succeed.

The caller needs s3:GetObject and s3:PutObject. It also needs s3:ListBucket, or S3 reports a missing
object as 403.

For large data, upload each version under a new key that contains the token, such as
reports/33-1.parquet. Then `store` that key in a small manifest, through which all readers find the
data. A former holder can then only leave an unused object behind.
"""

import json
from typing import Any

from botocore.exceptions import ClientError


def store(s3: Any, bucket: str, key: str, token: int, /, **changes: Any) -> dict[str, Any]:
    """Raises the fence of a JSON object and sets `changes` in it. Returns the whole object."""
    for _ in range(10):
        try:
            found = s3.get_object(Bucket=bucket, Key=key)
            content, condition = json.load(found["Body"]), {"IfMatch": found["ETag"]}
        except s3.exceptions.NoSuchKey:
            content, condition = {}, {"IfNoneMatch": "*"}
        if content.get("fence", 0) > token:
            raise PermissionError(f"a later holder has written {key}")
        content |= changes | {"fence": token}
        try:
            s3.put_object(Bucket=bucket, Key=key, Body=json.dumps(content), **condition)
            return content
        except ClientError as error:
            # These only mean that another write came first. The token decides in the next round.
            if error.response["ResponseMetadata"]["HTTPStatusCode"] not in (409, 412):
                raise
    raise TimeoutError(f"other writers keep changing {key}")


def deposit(s3: Any, token: int, amount: int) -> None:
    """Call this under the lock, with its token."""
    account = store(s3, "bank", "alice.json", token)  # A read raises the fence too.
    store(s3, "bank", "alice.json", token, balance=account.get("balance", 0) + amount)
