#!/bin/sh
# Provides conda-forge's whisper.cpp as DIR/bin/whisper-server, and OpenAI's smallest model as
# DIR/tiny.bin, for the long test of speech recognition.
set -eu
dir=${1:?usage: fetch-whisper.sh DIR}
[ ! -e "$dir/tiny.bin" ] || exit 0
rm -rf "$dir"
micromamba create --quiet --yes --prefix "$dir" --override-channels --channel conda-forge \
    'whisper.cpp>=1.8'

python3 -m venv "$dir/converter"
"$dir/converter/bin/pip" install --quiet --only-binary :all: huggingface_hub numpy safetensors
HF_HUB_CACHE=$dir/converter/models "$dir/converter/bin/python" \
    "$(dirname "$0")/tests/whisper_model.py" openai/whisper-tiny "$dir/tiny.new"
rm -r "$dir/converter"
mv "$dir/tiny.new" "$dir/tiny.bin"
