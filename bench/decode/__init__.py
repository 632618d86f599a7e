"""The speed of decoding, beside llama.cpp's."""
