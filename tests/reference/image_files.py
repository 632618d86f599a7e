"""Writes GIF, TIFF and BMP files into the working directory, and beside each the pixels that Pillow reads, as NAME.ppm."""

import struct
from itertools import product
from pathlib import Path

import numpy as np
from PIL import ExifTags, Image, ImageOps

Tag = ExifTags.Base
# No row ends at a whole byte or word.
NOISE = np.random.default_rng(0).integers(0, 256, (43, 37, 4), dtype=np.uint8)
RGBA = Image.fromarray(NOISE)
RGB = RGBA.convert("RGB")


def in_mode(mode: str) -> Image.Image:
    return (RGBA if mode in ("RGBA", "LA") else RGB).convert(mode)


def write_tiffs() -> None:
    for mode, compression in product(
        ("1", "L", "LA", "P", "PA", "RGB", "RGBA", "RGBX"), ("raw", "tiff_lzw", "tiff_adobe_deflate", "packbits")
    ):
        in_mode(mode).save(f"{mode}-{compression}.tiff", compression=compression, strip_size=999)
    for mode in ("L", "RGB", "YCbCr"):
        in_mode(mode).save(f"{mode}-jpeg.tiff", compression="jpeg", strip_size=999)
    for index, dtype in enumerate(("<u2", ">u2", "i4", "f4")):
        Image.fromarray((NOISE[..., 0] * 1.7).astype(dtype)).save(f"deep-{index}.tiff")
    for orientation in range(2, 9):
        RGB.save(f"turned-{orientation}.tiff", tiffinfo={Tag.Orientation: orientation})
    for photometric, order in product((0, 1), (1, 2)):
        tags = {Tag.PhotometricInterpretation: photometric, Tag.FillOrder: order}
        in_mode("1").save(f"fax-{photometric}-{order}.tiff", compression="group4", tiffinfo=tags)

    Image.frombytes("CMYK", RGB.size, NOISE.tobytes()).save("inks.tiff")
    RGB.save("predictor.tiff", compression="tiff_lzw", tiffinfo={Tag.Predictor: 2})
    in_mode("P").save("big.tiff", big_tiff=True)
    in_mode("1").save("refused-group3.tiff", compression="group3")
    in_mode("YCbCr").save("refused-ycbcr.tiff", compression="tiff_lzw")


def write_gifs() -> None:
    for mode in ("1", "L", "P", "RGBA"):
        in_mode(mode).save(f"{mode}.gif", interlace=mode == "P")
    RGB.quantize(5).save("transparent.gif", transparency=2)

    # A frame within a larger canvas, and one that exceeds its canvas.
    for name, side in product(("P.gif", "transparent.gif"), (60, 20)):
        file = (
            Path(name)
            .read_bytes()
            .replace(b"," + struct.pack("<4H", 0, 0, *RGB.size), b"," + struct.pack("<4H", 3, 5, *RGB.size))
        )
        Path(f"canvas-{side}-{name}").write_bytes(file[:6] + struct.pack("<2H", side, side) + file[10:])


def write_bmps() -> None:
    for mode in ("1", "L", "P", "RGB", "RGBA"):
        in_mode(mode).save(f"{mode}.bmp")

    # Pillow reads 16 bits per pixel, but does not write them.
    for compression, masks in {0: b"", 3: struct.pack("<3I", 0xF800, 0x7E0, 0x1F)}.items():
        header = struct.pack("<2s8xIIiiHHI20x", b"BM", 54 + len(masks), 40, 32, 32, 1, 16, compression)
        Path(f"16-{compression}.bmp").write_bytes(header + masks + NOISE.tobytes()[:2048])


def write_pixels(path: Path) -> None:
    """As `datasets` opens an image and transformers converts it."""
    image = ImageOps.exif_transpose(Image.open(path)).convert("RGBA")
    Image.alpha_composite(Image.new("RGBA", image.size, "white"), image).convert("RGB").save(f"{path}.ppm")


def main() -> None:
    write_tiffs()
    write_gifs()
    write_bmps()
    for extension in ("gif", "tiff", "png", "webp"):
        RGB.save(f"frames.{extension}", save_all=True, append_images=[RGB.rotate(180)], lossless=True)

    for path in list(Path().iterdir()):
        write_pixels(path)


if __name__ == "__main__":
    main()
