"""A fake payment provider with a payment page and a signed webhook."""

import base64
import hashlib
import hmac
import json
import os
import time
import uuid

import httpx
from fastapi import APIRouter
from fastapi.responses import HTMLResponse

SECRET = os.environ.get("BANK_SECRET", "whsec_c2VjcmV0")
WEBHOOK = os.environ.get("BANK_WEBHOOK", "http://localhost:8080/perdure/webhooks/bank")

router = APIRouter(prefix="/bank")
payments: dict[str, int] = {}


@router.put("/payments/{order}")
async def open_payment(order: str, payment: dict[str, int]) -> None:
    payments[order] = payment["cents"]


@router.get("/payments/{order}")
async def show_payment(order: str) -> HTMLResponse:
    cents = payments.get(order, 0)
    return HTMLResponse(f'<form method="post"><button>Pay {cents / 100:.2f}</button></form>')


@router.post("/payments/{order}")
async def pay(order: str) -> str:
    """Reports the payment in the Standard Webhooks format, retrying until it is delivered."""
    body = json.dumps({"order": order, "reference": f"bank-{order}"})
    id, now = str(uuid.uuid4()), str(int(time.time()))
    key = base64.b64decode(SECRET.removeprefix("whsec_"))
    signature = hmac.digest(key, f"{id}.{now}.{body}".encode(), hashlib.sha256)
    headers = {
        "content-type": "application/json",
        "webhook-id": id,
        "webhook-timestamp": now,
        "webhook-signature": f"v1,{base64.b64encode(signature).decode()}",
    }
    async with httpx.AsyncClient() as client:
        (await client.post(WEBHOOK, content=body, headers=headers)).raise_for_status()
    return "Thank you."
