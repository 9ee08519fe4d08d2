"""An RPC service whose input and output are pydantic models, and a caller that handles its errors.

broker hub --open --ticket-file hub.ticket &
python 02_service.py @hub.ticket
"""

import sys

from pydantic import BaseModel, PositiveInt

from broker import Spoke, connect, run
from broker.errors import CallError, ExecutionFailed, ValidationFailed


class Item(BaseModel):
    sku: str
    quantity: PositiveInt = 1


class Receipt(BaseModel):
    taken: Item
    left: int


shop = Spoke("shop")
stock = {"apple": 5}


@shop.operation("stock.take")
async def take(item: Item) -> Receipt:
    """Remove an item from the stock, and return how many are left."""
    left = stock.get(item.sku, 0)
    if item.quantity > left:
        raise ExecutionFailed(f"not enough of {item.sku}", details={"left": left})
    stock[item.sku] = left - item.quantity
    return Receipt(taken=item, left=stock[item.sku])


async def main(ticket: str = "@hub.ticket") -> None:
    async with connect(ticket, name="customer") as customer, shop.running(ticket):
        receipt = await customer.call("stock.take", {"item": Item(sku="apple", quantity=3)}, result=Receipt)
        print(f"took {receipt.taken.quantity}, {receipt.left} left")
        for quantity in 3, -1:
            try:
                await customer.call("stock.take", {"item": {"sku": "apple", "quantity": quantity}})
            except ValidationFailed as error:
                print(f"invalid input: {error}")
            except CallError as error:
                print(f"{error}: {error.details}")


if __name__ == "__main__":
    run(main(*sys.argv[1:]))
