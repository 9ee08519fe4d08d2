"""The errors that callers and the log get when an operation fails, with and without ``hide_errors``."""

from __future__ import annotations

import pytest

from broker import Spoke
from broker.errors import CallError, ExecutionFailed, ValidationFailed
from broker.testing import in_memory

DSN = "postgres://shop:hunter2@db"


class OutOfStock(CallError):
    code = "OUT_OF_STOCK"


def services(*, hide_errors):
    stock, shop = Spoke("stock"), Spoke("shop", hide_errors=hide_errors)

    @stock.operation
    async def reserve(sku: str) -> None:
        raise OutOfStock(DSN, details={"dsn": DSN}, retryable=True)

    @shop.operation
    async def crash() -> None:
        raise OSError(DSN)

    @shop.operation
    async def refuse() -> None:
        raise ValidationFailed("no card", details={"field": "card"})

    @shop.operation
    async def order(input: dict[str, str]) -> None:
        await shop.call("reserve", input)

    @shop.operation
    def order_in_a_thread(input: dict[str, str]) -> None:
        shop.sync.call("reserve", input)

    @shop.operation
    async def order_by_stream(input: dict[str, str]) -> None:
        async for _ in shop.stream("reserve", input):
            pass

    return stock, shop


async def failure(client, operation, input=None):
    with pytest.raises(CallError) as caught:
        await client.call(operation, input)
    return caught.value


@pytest.mark.parametrize("hide_errors", [False, True])
@pytest.mark.parametrize("operation", ["order", "order_in_a_thread", "order_by_stream"])
async def test_the_error_of_a_nested_call_is_logged_and_keeps_its_code(operation, hide_errors, caplog):
    async with in_memory(*services(hide_errors=hide_errors)) as client:
        invalid = await failure(client, operation, {"input": {}})
        assert f"handler of {operation} did not catch" in caplog.text
        assert "missing required argument 'sku'" in caplog.text
        custom = await failure(client, operation, {"input": {"sku": "a1"}})
    assert (type(invalid), "sku" in f"{invalid} {invalid.details}") == (ValidationFailed, not hide_errors)
    assert (custom.code, custom.original_code) == ("UNKNOWN_ERROR", "OUT_OF_STOCK")
    assert (DSN in str(custom), DSN in str(custom.details)) == (not hide_errors, not hide_errors)


@pytest.mark.parametrize("hide_errors", [False, True])
async def test_only_the_text_of_unplanned_exceptions_is_hidden(hide_errors, caplog):
    async with in_memory(*services(hide_errors=hide_errors)) as client:
        refused, invalid = await failure(client, "refuse"), await failure(client, "order")
        assert not caplog.text
        crashed = await failure(client, "crash")
    assert (str(refused), refused.details) == ("no card", {"field": "card"})
    assert "missing required argument 'input'" in str(invalid)
    assert (type(crashed), f"OSError: {DSN}" in str(crashed)) == (ExecutionFailed, not hide_errors)
    assert DSN in caplog.text
