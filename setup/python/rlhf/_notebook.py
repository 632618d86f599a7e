"""HTML for notebooks: the live view of a run, and the report of a finished one."""

import base64
import html
import re
import sys
import tempfile
import threading
import time
from collections import deque
from contextlib import suppress
from pathlib import Path

from ._command import arguments, output
from ._records import Diagnostic, Error

# Lines of the command's output that a view keeps, and how many of them it shows without scrolling.
KEPT_LINES = 200
SHOWN_LINES = 9
# The least time between two updates, in seconds.
INTERVAL = 1.0


def is_notebook() -> bool:
    """Whether this runs in a Jupyter kernel, as it also does in Colab and VS Code."""
    ipython = sys.modules.get("IPython")
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


def report_frame(directory: Path) -> str | None:
    """The page of `rlhf report`, in a frame that keeps its styles apart; None for a run without metrics."""
    page = _report(directory, "report.html")
    if not page:
        return page

    style = "width:100%;height:44rem;border:1px solid #8884;border-radius:6px;resize:vertical"
    # IPython warns of HTML that is only a frame.
    return f'<div><iframe title="Report" sandbox="allow-scripts" style="{style}" srcdoc="{html.escape(page)}"></iframe></div>'


class LiveView:
    """The output of a cell that starts a run: progress, warnings, curves, and the end of the command's table."""

    def __init__(self) -> None:
        from IPython.display import display

        self.directory: Path | None = None
        self.diagnostics: list[Diagnostic] = []
        self._lines: deque[str] = deque(maxlen=KEPT_LINES)
        self._status = "Starting"
        self._progress = ""

        self._changed = threading.Event()
        self._closed = threading.Event()
        self._handle = display(self._bundle(), raw=True, display_id=True)
        self._thread = threading.Thread(target=self._refresh, daemon=True)
        self._thread.start()

    def add_line(self, line: str) -> None:
        self._lines.append(re.sub(r"\x1b\[[0-9;]*m", "", line))
        self._changed.set()

    def show_progress(self, iteration: int, last_iteration: int) -> None:
        self._status = f"Iteration {iteration} of {last_iteration}"
        self._progress = f'value="{iteration}" max="{last_iteration}"'
        self._changed.set()

    def close(self, status: str) -> None:
        self._closed.set()
        self._changed.set()
        self._thread.join()
        self._status = status
        self._progress = self._progress or 'value="0"'
        self._update()

    def _refresh(self) -> None:
        while self._changed.wait() and not self._closed.is_set():
            self._changed.clear()
            started = time.monotonic()
            self._update()
            # Drawing reads all metrics, and gets at most 5 % of the time.
            if self._closed.wait(max(INTERVAL, 20 * (time.monotonic() - started))):
                return

    def _update(self) -> None:
        with suppress(Exception):  # a kernel that is shutting down must not keep the run from ending
            self._handle.update(self._bundle(), raw=True)

    def _bundle(self) -> dict[str, str]:
        text = "".join(self._lines.copy())
        parts = [f'<p><progress {self._progress} style="width:16rem"></progress> <b>{self._status}</b></p>']

        latest_by_code = {diagnostic.code or diagnostic.message: diagnostic for diagnostic in self.diagnostics.copy()}
        for diagnostic in latest_by_code.values():
            style = "white-space:pre-wrap;border-left:3px solid #d97706;padding-left:.6em;margin:.5em 0"
            parts.append(f'<pre style="{style}">{html.escape(str(diagnostic))}</pre>')

        if curves := self.directory and _report(self.directory, "curves.svg"):
            encoded = base64.b64encode(curves.encode()).decode()
            parts.append(
                f'<img alt="Curves of the metrics" style="max-width:100%" src="data:image/svg+xml;base64,{encoded}">'
            )

        # A reversed column begins scrolled to its end.
        style = f"display:flex;flex-direction:column-reverse;overflow:auto;max-height:{SHOWN_LINES * 1.4}em"
        parts.append(
            f'<div style="{style}"><pre style="flex:none;margin:0;font-family:monospace;white-space:pre">{html.escape(text)}</pre></div>'
        )
        return {"text/html": "".join(parts), "text/plain": text}


def _report(directory: Path, name: str) -> str | None:
    with suppress(Error, OSError), tempfile.TemporaryDirectory() as folder:
        path = Path(folder, name)
        output(arguments("report", {"output": path}, directory))
        return path.read_text(encoding="utf-8")
    return None
