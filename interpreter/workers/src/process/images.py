"""Images between a rank and user code. Within a text, an image is `DIGEST:BASE64` between two Unicode noncharacters.

A rank sends the Base64 of an image once per message, and a worker omits the digest. `rlhf_image::reference` is the other end.
"""

import base64
import io
import json
import re
import struct
import zlib
from collections.abc import Callable
from typing import Any

IMAGE_START = "\ufdd2"
IMAGE_REFERENCE = re.compile("\ufdd2([0-9a-f]{24})(?::([A-Za-z0-9+/=]*))?\ufdd3")
IMAGE_PARTS = ("image", "image_url", "input_image")
# Media types by the Base64 of their magic bytes.
MEDIA_TYPES = {
    "iVBO": "image/png",
    "/9j/": "image/jpeg",
    "UklG": "image/webp",
    "R0lG": "image/gif",
    "SUk": "image/tiff",
    "TU0A": "image/tiff",
    "Qk": "image/bmp",
}
PNG_MODES = ("1", "L", "LA", "P", "RGB", "RGBA")
PNG_SIGNATURE = b"\x89PNG\r\n\x1a\n"
# PNG's color types for RGB and RGBA, by their channels.
PNG_COLOR_TYPES = {3: 2, 4: 6}
# Smaller arrays, such as MiniGrid's, are symbolic observations.
MIN_FRAME_SIDE = 32


def load_with_images(line: bytes, convert: Callable[[str], Any]) -> Any:
    """Parses a rank's message. `convert` makes an image of its Base64, and a message with images gets content parts."""
    text = line.decode()
    if IMAGE_START not in text:
        return json.loads(text)
    encoded = {digest: payload for digest, payload in IMAGE_REFERENCE.findall(text) if payload}

    def content_part(digest: str) -> dict[str, Any]:
        image = convert(encoded[digest])
        if isinstance(image, str):
            return {"type": "image_url", "image_url": {"url": image}}
        return {"type": "image", "image": image}

    def resolve(value: Any, key: str = "") -> Any:
        if isinstance(value, dict):
            return {name: resolve(item, name if "role" in value else "") for name, item in value.items()}
        if isinstance(value, list):
            return [resolve(item) for item in value]

        # Text, digest and payload alternate.
        pieces = IMAGE_REFERENCE.split(value) if isinstance(value, str) else []
        texts = pieces[::3]
        digests = pieces[1::3]
        if not digests or not all(digest in encoded for digest in digests):
            return value
        if key != "content":
            return convert(encoded[digests[0]]) if texts == ["", ""] else "<image>".join(texts)

        parts = [{"type": "text", "text": texts[0]}]
        for digest, after in zip(digests, texts[1:], strict=True):
            parts += [content_part(digest), {"type": "text", "text": after}]
        return [part for part in parts if part.get("text") != ""]

    return resolve(json.loads(text))


def as_pillow_image(payload: str) -> Any:
    """An upright image, as `datasets` gives it. Pillow reads its pixels when they are first used.

    Code that declares an image does not start without Pillow. Other code gets data URIs if Pillow is missing.
    """
    try:
        from PIL import ExifTags, Image, ImageOps
    except ImportError:
        return as_data_uri(payload)

    data = base64.b64decode(payload)
    image = Image.open(io.BytesIO(data))
    is_rotated = "exif" in image.info and image.getexif().get(ExifTags.Base.Orientation, 1) != 1
    return ImageOps.exif_transpose(image) if is_rotated else image


def as_data_uri(payload: str) -> str:
    media_type = next(
        (name for start, name in MEDIA_TYPES.items() if payload.startswith(start)), "application/octet-stream"
    )
    return f"data:{media_type};base64,{payload}"


def is_frame(value: Any) -> bool:
    """Whether a value is a NumPy array of pixels, as Gymnasium renders them."""
    is_bytes = type(value).__name__ == "ndarray" and value.dtype == "uint8"
    return bool(is_bytes and value.shape[2:] in ((3,), (4,)) and min(value.shape[:2]) >= MIN_FRAME_SIDE)


def is_pillow_image(value: Any) -> bool:
    return any((base.__module__, base.__name__) == ("PIL.Image", "Image") for base in type(value).__mro__)


def frame_png(frame: Any) -> bytes:
    """Encodes a frame without Pillow. No program declares frames, so a missing Pillow would only show as failed episodes."""
    height, width, channels = frame.shape
    header = struct.pack(">IIBB3x", width, height, 8, PNG_COLOR_TYPES[channels])
    scanlines = b"".join(b"\0" + row.tobytes() for row in frame)
    chunks = (b"IHDR" + header, b"IDAT" + zlib.compress(scanlines, 1), b"IEND")
    return PNG_SIGNATURE + b"".join(
        struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) for chunk in chunks
    )


def image_text(value: Any) -> str | None:
    """The text for a Pillow image, a frame or a content part with an image; None for any other value. ValueError for a URL or a path."""
    is_part = (
        isinstance(value, dict)
        and value.get("type") in IMAGE_PARTS
        and value.keys() - {"type", "detail"} in ({"image"}, {"image_url"})
    )
    if is_part:
        value = value.get("image", value.get("image_url"))
        value = value.get("url") if isinstance(value, dict) else value

    if is_frame(value):
        value = frame_png(value)
    elif is_pillow_image(value):
        from PIL import ImageOps

        value = ImageOps.exif_transpose(value)
        file = io.BytesIO()
        (value if value.mode in PNG_MODES else value.convert("RGBA")).save(file, "PNG", compress_level=1)
        value = file.getvalue()
    elif not is_part:
        return None
    elif isinstance(value, str) and value.startswith("data:"):
        value = base64.b64decode(value.partition(",")[2] + "==")

    if not isinstance(value, bytes):
        raise ValueError("an image must be a Pillow image, bytes or a data URI; no URL or path is opened")  # noqa: TRY004
    return encoded_image_text(value)


def encoded_image_text(file: bytes) -> str:
    return f"{IMAGE_START}:{base64.b64encode(file).decode()}\ufdd3"


def truncated(text: str, max_chars: int) -> str:
    """Truncates each text around the images."""
    pieces = re.split("(\ufdd2:[A-Za-z0-9+/=]*\ufdd3)", text)
    pieces[::2] = [piece[:max_chars] for piece in pieces[::2]]
    return "".join(pieces)
