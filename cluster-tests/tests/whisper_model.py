"""Downloads a Whisper model, and writes it in the format of whisper.cpp.

usage: whisper_model.py MODEL FILE
"""

import json
import struct
import sys
from pathlib import Path

import numpy
from huggingface_hub import hf_hub_download
from safetensors.numpy import load_file

MAGIC, FLOAT16 = 0x67676D6C, 1
HEADER = """vocab_size max_source_positions d_model encoder_attention_heads encoder_layers
    max_target_positions d_model decoder_attention_heads decoder_layers num_mel_bins""".split()
# The parts of a tensor's name that differ. They are replaced in this order.
RENAMED = {
    "model.": "",
    "layers": "blocks",
    "self_attn": "attn",
    "encoder_attn": "cross_attn",
    "final_layer_norm": "mlp_ln",
    "encoder.layer_norm": "encoder.ln_post",
    "layer_norm": "ln",
    "q_proj": "query",
    "k_proj": "key",
    "v_proj": "value",
    "out_proj": "out",
    "fc1": "mlp.0",
    "fc2": "mlp.2",
    "embed_positions.weight": "positional_embedding",
    "embed_tokens": "token_embedding",
}


def integers(*values):
    return struct.pack(f"<{len(values)}i", *values)


def vocabulary(tokens):
    """The tokeniser writes each unprintable byte as a character from U+0100 on."""
    printable = [*range(33, 127), *range(161, 173), *range(174, 256)]
    others = [byte for byte in range(256) if byte not in printable]
    yield integers(len(tokens))
    for token in sorted(tokens, key=tokens.get):
        yield integers(len(token))
        yield bytes(code if code < 256 else others[code - 256] for code in map(ord, token))


def tensor(name, values):
    for old, new in RENAMED.items():
        name = name.replace(old, new)
    is_half = values.ndim > 1 and "positional" not in name
    if "conv" in name and name.endswith("bias"):
        values = values.reshape(-1, 1)
    head = integers(values.ndim, len(name), is_half, *reversed(values.shape))
    return head + name.encode() + values.astype("<f2" if is_half else "<f4").tobytes()


def convert(model):
    config, preprocessor, tokens = (
        json.loads(Path(hf_hub_download(model, f"{name}.json")).read_bytes())
        for name in ("config", "preprocessor_config", "vocab")
    )
    filters = numpy.array(preprocessor["mel_filters"], "<f4")
    yield integers(MAGIC, *(config[key] for key in HEADER), FLOAT16)
    yield integers(*filters.shape) + filters.tobytes()
    yield from vocabulary(tokens)
    for name, values in load_file(hf_hub_download(model, "model.safetensors")).items():
        yield tensor(name, values)


if __name__ == "__main__":
    Path(sys.argv[2]).write_bytes(b"".join(convert(sys.argv[1])))
