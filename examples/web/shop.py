"""A FastAPI application that registers as the service `shop` and calls the service `payment`.

Run: uvicorn --app-dir examples/web --workers 2 --port 8001 shop:app
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
from fastapi import FastAPI, Request

from kvstore.client import AsyncClient
from kvstore.integrations.asgi import RegistrationMiddleware
from kvstore.integrations.httpx import AsyncServiceTransport

ENDPOINTS = os.environ.get("KVSTORE_ENDPOINTS", "127.0.0.1:2379")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, object]]:
    transport = AsyncServiceTransport(lambda: AsyncClient(ENDPOINTS))
    async with httpx.AsyncClient(transport=transport) as services:
        yield {"services": services}


app = FastAPI(lifespan=lifespan)
app.add_middleware(RegistrationMiddleware, service="shop")


@app.get("/checkout/{amount}")
async def checkout(amount: int, request: Request) -> dict[str, object]:
    response = await request.state.services.get(f"http://payment/quote/{amount}")
    return dict(response.raise_for_status().json())
