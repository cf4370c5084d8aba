name: toolchains
description: Installs the compilers and interpreters that are newer than Debian's.

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
      with:
        environment-name: toolchains
        create-args: >-
          --channel conda-forge gcc_impl_linux-64=16 gxx_impl_linux-64=16 cmake=4.4 python=3.15 pip go-nocgo=1.27
          openjdk=25 maven=3.10
    # The compilers use Debian's headers and libraries, and programs find the compilers' own runtime.
    - shell: bash
      run: |
        prefix=$MAMBA_ROOT_PREFIX/envs/toolchains
        for name in cc c++ gcc g++; do
            printf '#!/bin/sh\nexec %s --sysroot=/ "$@"\n' "$prefix/bin/x86_64-conda-linux-gnu-$name" >"/usr/local/bin/$name"
            chmod +x "/usr/local/bin/$name"
        done
        for name in cmake python3 go java javac mvn; do ln -s "$prefix/bin/$name" /usr/local/bin/; done
        cp --dereference "$prefix"/lib/lib{stdc++,gcc_s,asan,tsan,ubsan}.so.[0-9] /usr/local/lib/
        ldconfig
