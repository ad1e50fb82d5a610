# Builds and runs the native tests. CMakeLists.txt describes the build.
#   make -C tests/cpp -j2 check                                run them
#   make -C tests/cpp -j2 check SANITIZE=address,undefined     also: thread
#   make -C tests/cpp -j2 check TESTS='-tc="*churn*"'          some of them (doctest's options)
#   make -C tests/cpp -j2 simulate SEEDS='--count 20'          simulated clusters (cluster/); also --help
#   make -C tests/cpp -j2 fuzz                                 damaged messages, by libFuzzer (needs Clang 16)
#   make -C tests/cpp -j2 check ARCH=aarch64                   cross-compiled, under qemu-user
# With KVSTORE_UCX_LIBRARY=.../libucp.so.0 the serving tests run over UCX, too.
# Each SANITIZE has its own folder under build/. It needs doctest (Debian: doctest-dev), a C++20 compiler,
# and CMake and Ninja, which `pip install '.[test]'` brings.

MAKEFLAGS += --no-builtin-rules
.NOTPARALLEL:  # Two goals would share one folder. Ninja runs the jobs.
SANITIZE ?=
WERROR ?=
TESTS ?=
SEEDS ?=
# WHOLE=1 compiles the core as a few large units: faster from scratch, but slower after an edit.
WHOLE ?=
OPTIMIZE ?= -O1
# Cross-compiling needs the Debian packages g++-aarch64-linux-gnu and qemu-user.
ARCH ?=
ifneq ($(ARCH),)
CXX := $(ARCH)-linux-gnu-g++
run := qemu-$(ARCH) -L /usr/$(ARCH)-linux-gnu
endif
FUZZ_SECONDS ?= 60
CLANGXX ?= $(if $(shell command -v clang++-16),clang++-16,clang++)

comma := ,
build := build/$(if $(SANITIZE),$(subst $(comma),-,$(SANITIZE)),plain)$(if $(ARCH),-$(ARCH))
binary := $(build)/kvstore_tests
ifneq ($(SANITIZE),thread)
copy_loops := streaming cached
endif

# Usage: $(call cmake,FOLDER,COMPILER,OPTIONS,TARGETS). Without its cache, CMake reads the compiler and
# the flags again; Ninja still compiles only what has changed.
define cmake
@command -v cmake >/dev/null && command -v ninja >/dev/null || { echo "This needs: pip install cmake ninja" >&2; exit 2; }
@rm -f $(1)/CMakeCache.txt
@CXX="$(2)" CXXFLAGS="$(CPPFLAGS) $(CXXFLAGS) $(if $(WERROR),-Werror)" LDFLAGS="$(LDFLAGS)" cmake -S ../.. -B $(1) -G Ninja \
  --log-level=WARNING -DKVSTORE_TESTS=ON -DKVSTORE_WHOLE=$(if $(WHOLE),ON,OFF) -DKVSTORE_OPTIMIZE=$(OPTIMIZE) $(3) >/dev/null
MAKEFLAGS= ninja -C $(1) $(filter-out -j,$(filter -j%,$(MAKEFLAGS))) $(4)
endef

# intercept_tls_get_addr: when UCX's thread-local block happens to begin 16 bytes into a page, GCC 12's
# runtime takes those bytes for its bounds, and the leak check crashes at exit. Leaks are still found.
export ASAN_OPTIONS ?= detect_stack_use_after_return=1:strict_string_checks=1:intercept_tls_get_addr=0
export UBSAN_OPTIONS ?= print_stacktrace=1
# The mmap threshold is raised, because remapping a buffer's shadow costs more than clearing it.
export TSAN_OPTIONS ?= halt_on_error=1:second_deadlock_stack=1:clear_shadow_mmap_threshold=33554432:suppressions=$(CURDIR)/thread.supp
# UCX's memory hooks are disabled, because they would conflict with the sanitizer's allocator.
export UCX_MEM_EVENTS ?= n

.PHONY: all check simulate $(build)/simulate fuzz clean
all:
	$(call cmake,$(build),$(CXX),-DKVSTORE_SANITIZE=$(SANITIZE),kvstore_tests fake_ucx)

check: all
	$(run) $(binary) $(TESTS)
	for loop in $(copy_loops); do KVSTORE_COPY_LOOP=$$loop $(run) $(binary) -tc='copy_crc32c*,gathered and scattered*' || exit 1; done
	KVSTORE_GPUDIRECT=1 KVSTORE_UCX_LIBRARY=$(CURDIR)/$(build)/libcard.so $(run) $(binary) -sf='*test_serving*,*test_direct*'

$(build)/simulate:
	$(call cmake,$(build),$(CXX),-DKVSTORE_SANITIZE=$(SANITIZE),simulate)

simulate: $(build)/simulate
	$(run) $< $(SEEDS)

fuzz:
	$(call cmake,build/fuzz,$(CLANGXX),-DKVSTORE_FUZZ=ON -DKVSTORE_SANITIZE=address$(comma)undefined,fuzz_wire)
	mkdir -p build/fuzz/corpus
	build/fuzz/fuzz_wire -max_total_time=$(FUZZ_SECONDS) -max_len=8192 -timeout=10 -rss_limit_mb=2048 -print_final_stats=1 \
	  -artifact_prefix=build/fuzz/ build/fuzz/corpus

clean:
	rm -rf build
