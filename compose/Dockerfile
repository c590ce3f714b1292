# A peer, or a bootstrap node:  docker build -f compose/Dockerfile -t peerloom .
#
# BASE: any Debian image with Python 3.15 and its venv. TORCH: cpu, or cuda, which adds 3 GB of CUDA libraries.

ARG BASE=python:3.15-slim-trixie
FROM ${BASE}

# pip settings for builds behind a mirror or without a network
ARG PIP_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_NO_INDEX
ARG TORCH=cpu

# torch.compile needs a C compiler on a GPU.
RUN if [ "$TORCH" = cuda ]; then \
        apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev && rm -r /var/lib/apt/lists/*; fi

# Dependencies have their own layer, so that a code change does not download torch again. Hashes are verified,
# except for the CPU build of torch.
# setuptools is installed first to build source distributions. pip and the packages' build and test files are
# removed, which saves a sixth of the size.
COPY compose/requirements.txt compose/torch-*.txt /usr/src/peerloom/
RUN cd /usr/src/peerloom \
    && python3 -m venv --without-pip /opt/peerloom \
    && python3 -m venv /tmp/pip \
    && pip="/tmp/pip/bin/python -m pip --python /opt/peerloom/bin/python install --no-cache-dir --no-compile" \
    && sed -n '/^setuptools==/,/[^\\]$/p' requirements.txt > setuptools.txt \
    && $pip --require-hashes -r setuptools.txt \
    && $pip --require-hashes --no-deps --use-pep517 --no-build-isolation -r requirements.txt \
    && $pip --no-deps -r "torch-$TORCH.txt" \
    && rm -r /tmp/pip \
    && cd /opt/peerloom/lib/python3*/site-packages \
    && rm -r torch/include \
    && find . -type d -name tests -prune -exec rm -r {} + \
    && { /opt/peerloom/bin/python -m compileall -q -j 0 . || true; }

COPY . /usr/src/peerloom/
RUN python3 -m venv /tmp/pip \
    && /tmp/pip/bin/python -m pip --python /opt/peerloom/bin/python install --no-cache-dir --no-deps \
        --no-build-isolation /usr/src/peerloom \
    && install -m 644 -t /opt/peerloom /usr/src/peerloom/compose/*.py \
    && rm -r /tmp/pip /usr/src/peerloom

# Persistent data is in /data. A volume mounted there inherits this folder's owner.
RUN useradd --uid 1000 --create-home peer \
    && install -d -m 700 -o peer -g peer /data \
    && ln -s /data /home/peer/.peerloom
ENV PATH=/opt/peerloom/bin:$PATH PYTHONUNBUFFERED=1
USER peer
WORKDIR /home/peer
VOLUME /data

# Exec form, so that the daemon receives signals directly; see docs/joining.md.
ENTRYPOINT ["peer"]
CMD ["--help"]
HEALTHCHECK --interval=30s --timeout=20s --start-period=5m CMD ["python", "-P", "/opt/peerloom/health.py"]
