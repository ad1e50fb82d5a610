# The native tests: everything in cpp/ but python/, and this folder, as one binary.
#   make -C tests/cpp -j2 check                                run them
#   make -C tests/cpp -j2 check SANITIZE=address,undefined     also: thread
#   make -C tests/cpp -j2 check TESTS='-tc="*churn*"'          some of them (doctest's options)
#   make -C tests/cpp -j2 simulate SEEDS='--count 20'          simulated clusters (cluster/); also --help
#   make -C tests/cpp -j2 fuzz                                 damaged messages, by libFuzzer (needs Clang 16)
#   make -C tests/cpp -j2 check ARCH=aarch64                   cross-compiled, under qemu-user
# With KVSTORE_UCX_LIBRARY=.../libucp.so.0 the serving tests run over UCX, too.
# Each SANITIZE has its own folder under build/. Needs doctest (Debian: doctest-dev) and a C++20 compiler.

MAKEFLAGS += --no-builtin-rules
SANITIZE ?=
WERROR ?=
TESTS ?=
SEEDS ?=
# 1: a folder of cpp/ as one file. Its headers are read once, not once a file: half the time, if all is new.
WHOLE ?=
OPTIMIZE ?= -O1
# Another architecture. Debian: g++-aarch64-linux-gnu and qemu-user.
ARCH ?=
ifneq ($(ARCH),)
CXX := $(ARCH)-linux-gnu-g++
run := qemu-$(ARCH) -L /usr/$(ARCH)-linux-gnu
endif

comma := ,
uring := $(if $(ARCH),,$(shell printf '\#include <liburing.h>' | $(CXX) -E -x c++ - >/dev/null 2>&1 && echo yes))
root := ../..
build := build/$(if $(SANITIZE),$(subst $(comma),-,$(SANITIZE)),plain)$(if $(ARCH),-$(ARCH))
binary := $(build)/kvstore_tests

# Assertions stay on: there is no -DNDEBUG here.
override CXXFLAGS += -std=c++20 $(OPTIMIZE) -g1 -fno-omit-frame-pointer -pthread -Wall -Wextra -Wshadow \
  $(if $(WHOLE),-Wno-subobject-linkage) $(if $(uring),-DKVSTORE_IO_URING) $(if $(WERROR),-Werror) $(if $(SANITIZE),-fsanitize=$(SANITIZE) -fno-sanitize-recover=all)
override CPPFLAGS += -DDOCTEST_CONFIG_SUPER_FAST_ASSERTS -I. -I$(root)/cpp -MMD -MP

sources := $(filter-out $(root)/cpp/python/%,$(wildcard $(root)/cpp/*/*.cc))
tests := $(filter-out fake_%.cc,$(wildcard *.cc))
# The thread sanitizer has nothing to find in a file whose tests start no thread.
ifeq ($(SANITIZE),thread)
threaded := thread|async|Copier|Disks|Node::open|served\.h|gpu_engine\.h
tests := $(filter-out $(shell grep -L -E '$(threaded)' test_*.cc),$(tests))
else
copy_loops := streaming cached
endif
ifneq ($(WHOLE),)
core := $(patsubst $(root)/cpp/%/,$(build)/cpp/%.o,$(sort $(dir $(sources))))
else
core := $(sources:$(root)/cpp/%.cc=$(build)/cpp/%.o)
endif
objects := $(core) $(tests:%.cc=$(build)/tests/%.o)
# A stand-in for CUDA's driver: loaded first, it is found by this name before any other.
cuda := $(build)/libcuda.so.1
# A stand-in for UCX with a card. The tests load it where they are told to.
card := $(build)/libcard.so
# bench/gpu.cc: that it works is seen here, not on the day there is a GPU.
gpu := $(build)/gpu

# intercept_tls_get_addr: when UCX's thread-local block happens to begin 16 bytes into a page, GCC 12's
# runtime takes those bytes for its bounds, and the leak check crashes at exit. Leaks are still found.
export ASAN_OPTIONS ?= detect_stack_use_after_return=1:strict_string_checks=1:intercept_tls_get_addr=0
export UBSAN_OPTIONS ?= print_stacktrace=1
# The threshold: mapping the shadow of each large buffer anew costs more than clearing it.
export TSAN_OPTIONS ?= halt_on_error=1:second_deadlock_stack=1:clear_shadow_mmap_threshold=33554432:suppressions=$(CURDIR)/thread.supp
# UCX would put hooks into the allocator, which is the sanitizer's own.
export UCX_MEM_EVENTS ?= n

fuzz_build := build/fuzz
fuzzer := $(fuzz_build)/fuzz_wire
fuzz_objects := $(sources:$(root)/cpp/%.cc=$(fuzz_build)/%.o) $(fuzz_build)/fuzz_wire.o
FUZZ_SECONDS ?= 60
CLANGXX ?= $(if $(shell command -v clang++-16),clang++-16,clang++)
FUZZ_FLAGS := -std=c++20 -O1 -g -fno-omit-frame-pointer -pthread -DKVSTORE_FUZZ -I$(root)/cpp -MMD -MP

.PHONY: all check simulate fuzz clean
all: $(binary) $(gpu) $(card)

check: all
	$(run) $(binary) $(TESTS)
	for loop in $(copy_loops); do KVSTORE_COPY_LOOP=$$loop $(run) $(binary) -tc='copy_crc32c*,gathered and scattered*' || exit 1; done
	$(run) $(gpu) 4 1 >/dev/null
	KVSTORE_GPUDIRECT=1 KVSTORE_UCX_LIBRARY=$(CURDIR)/$(card) $(run) $(binary) -sf='*test_serving*,*test_direct*'

simulate: $(build)/simulate
	$(run) $< $(SEEDS)

$(build)/simulate: $(build)/simulate.o $(core)
	$(CXX) $(CXXFLAGS) $(LDFLAGS) $^ $(if $(uring),-luring) -o $@

$(build)/simulate.o: cluster/simulate.cc Makefile | $(build)/tests
	$(CXX) $(CPPFLAGS) $(CXXFLAGS) -c $< -o $@

$(binary): $(objects) $(cuda)
	$(CXX) $(CXXFLAGS) $(LDFLAGS) $^ $(if $(uring),-luring) -Wl,-rpath,'$$ORIGIN' -o $@

$(cuda): OPTIMIZE = -O2
$(cuda): fake_cuda.cc $(wildcard fake_*.h) $(root)/cpp/gpu/gather_scatter.h Makefile | $(build)/tests
	$(CXX) $(CXXFLAGS) -shared -fPIC -Wl,-soname,libcuda.so.1 $< -o $@

$(card): fake_ucx.cc fake_cuda.h Makefile | $(build)/tests
	$(CXX) $(CPPFLAGS) $(CXXFLAGS) -shared -fPIC -Wl,-soname,libucp.so.0 $< -o $@

$(gpu): $(root)/bench/gpu.cc $(core) $(cuda)
	$(CXX) $(CPPFLAGS) $(CXXFLAGS) $(LDFLAGS) $^ $(if $(uring),-luring) -Wl,-rpath,'$$ORIGIN' -o $@

ifneq ($(WHOLE),)
$(build)/cpp/%.o: $(sources) Makefile
	@mkdir -p $(@D)
	printf '#include "%s"\n' $(abspath $(filter $(root)/cpp/$*/%,$(sources))) >$(@:.o=.cc)
	$(CXX) $(CPPFLAGS) $(CXXFLAGS) -c $(@:.o=.cc) -o $@

precompiled := $(build)/tests/precompiled.h
$(precompiled).gch: OPTIMIZE = -Og
$(precompiled).gch: precompiled.h Makefile | $(build)/tests
	cp $< $(precompiled)
	$(CXX) $(CPPFLAGS) $(CXXFLAGS) -x c++-header $(precompiled) -o $@

$(build)/tests/test_%.o: test_%.cc $(precompiled).gch
	$(CXX) $(CPPFLAGS) $(CXXFLAGS) -Winvalid-pch -include $(precompiled) -c $< -o $@
endif

$(build)/cpp/%.o: $(root)/cpp/%.cc Makefile
	@mkdir -p $(@D)
	$(CXX) $(CPPFLAGS) $(CXXFLAGS) -c $< -o $@

# Optimising the tests themselves takes longer than it saves.
$(build)/tests/%.o: OPTIMIZE = -Og
$(build)/tests/%.o: %.cc Makefile | $(build)/tests
	$(CXX) $(CPPFLAGS) $(CXXFLAGS) -c $< -o $@

fuzz: $(fuzzer)
	mkdir -p $(fuzz_build)/corpus
	$(fuzzer) -max_total_time=$(FUZZ_SECONDS) -max_len=8192 -timeout=10 -rss_limit_mb=2048 -print_final_stats=1 \
	  -artifact_prefix=$(fuzz_build)/ $(fuzz_build)/corpus

$(fuzzer): $(fuzz_objects)
	$(CLANGXX) $(FUZZ_FLAGS) -fsanitize=fuzzer,address,undefined $^ -o $@

$(fuzz_build)/%.o: $(root)/cpp/%.cc Makefile
	@mkdir -p $(@D)
	$(CLANGXX) $(FUZZ_FLAGS) -fsanitize=fuzzer-no-link,address,undefined -fno-sanitize-recover=all -c $< -o $@

$(fuzz_build)/fuzz_wire.o: fuzz_wire.cc Makefile | $(fuzz_build)
	$(CLANGXX) $(FUZZ_FLAGS) -fsanitize=fuzzer-no-link,address,undefined -fno-sanitize-recover=all -c $< -o $@

$(build)/tests $(fuzz_build):
	mkdir -p $@

clean:
	rm -rf build

-include $(build)/simulate.d $(precompiled:=.d) $(objects:.o=.d) $(fuzz_objects:.o=.d)
