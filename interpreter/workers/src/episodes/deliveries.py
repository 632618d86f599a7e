"""Keeps an agent's clients waiting, and records the answers that they have not read."""

import signal
import time
from dataclasses import dataclass

from ..process.protocol import Json
from .chat_server import ChatServer, Exchange

KEEP_ALIVE_SECONDS = 0.25
# A client that hangs up within this time, or on an answer that came within it, has cancelled its request
# as it would with any server.
CANCEL_SECONDS = 0.09


@dataclass
class Delivery:
    exchange: Exchange
    # None if the client hung up before its request was read, or if that was refused.
    completion: Json | None
    is_late: bool


class Deliveries:
    def __init__(self, server: ChatServer) -> None:
        self.server = server
        # Whether this process waits for the rank, and the request that the rank has accepted meanwhile.
        self.is_waiting = False
        self.held: Exchange | None = None
        # Answers whose connections are still open, and those that were not read.
        self.sent: list[Delivery] = []
        self.missed: list[Delivery] = []
        # The last time at which no request was waiting.
        self.idle_at = time.monotonic()

    def start_waiting(self) -> None:
        """Lets a timer attend to the clients while this process waits for the rank."""
        self.is_waiting = True
        signal.signal(signal.SIGALRM, lambda *_: self.attend())
        signal.setitimer(signal.ITIMER_REAL, KEEP_ALIVE_SECONDS)

    def stop_waiting(self) -> None:
        self.is_waiting = False
        self.held = None
        signal.setitimer(signal.ITIMER_REAL, 0)

    def attend(self) -> None:
        """Keeps the held client waiting, and refuses bad requests. The timer restarts last, so no call interrupts another."""
        if not self.is_waiting:
            return
        if self.held:
            self.held.keep_waiting()
        self.server.receive()
        signal.setitimer(signal.ITIMER_REAL, KEEP_ALIVE_SECONDS)

    def send(self, exchange: Exchange, completion: Json | None) -> None:
        if completion and exchange.client_state() == "open":
            exchange.complete(completion)
            self.sent.append(Delivery(exchange, completion, self.is_late()))
        else:
            is_late = self.is_late() and exchange.seconds_waited() > CANCEL_SECONDS
            exchange.close()
            self.missed.append(Delivery(exchange, completion, is_late))

    def is_late(self) -> bool:
        """Whether the client may have waited long. Call it after writing, during which this process may be suspended."""
        return time.monotonic() - self.idle_at > CANCEL_SECONDS

    def answer_retry(self, exchange: Exchange) -> bool:
        """Handles a request that needs no turn: a retry gets the answer that it missed, so a timeout changes no token."""
        self.update()
        earlier = next((missed for missed in self.missed if missed.exchange.chat == exchange.chat), None)
        if earlier:
            self.missed.remove(earlier)

        completion = earlier.completion if earlier else None
        if is_settled := bool(completion) or exchange.client_state() != "open":
            self.send(exchange, completion)
        return is_settled

    def has_kept_waiting(self) -> bool:
        """Whether a client has missed an answer because of the trainer, and never asked again."""
        self.update()
        return any(missed.is_late for missed in self.missed)

    def update(self) -> None:
        """Closes the connections that clients have left, and records the answers that they did not read."""
        for delivery in list(self.sent):
            if (state := delivery.exchange.client_state()) != "open":
                self.sent.remove(delivery)
                delivery.exchange.close()
                # A client may leave a stream at any event.
                if state == "reset" and not delivery.exchange.body.get("stream"):
                    self.missed.append(delivery)

    def close(self) -> None:
        self.stop_waiting()
        while self.sent:
            self.sent.pop().exchange.close()
