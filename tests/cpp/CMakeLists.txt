# The native tests, the simulation, the fuzzer, and the fakes of hardware. Makefile runs them.

option(KVSTORE_FUZZ "Build the fuzzer in place of the tests; it needs Clang 16" OFF)

# Once the fake CUDA driver is loaded, the core finds it by name instead of the real driver.
add_library(fake_cuda SHARED EXCLUDE_FROM_ALL fake_cuda.cc)
target_compile_options(fake_cuda PRIVATE -O2)
set_target_properties(fake_cuda PROPERTIES OUTPUT_NAME cuda SUFFIX .so.1 LIBRARY_OUTPUT_DIRECTORY "${PROJECT_BINARY_DIR}")

if(NOT KVSTORE_TESTS)
  return()
endif()
set(CMAKE_RUNTIME_OUTPUT_DIRECTORY "${PROJECT_BINARY_DIR}")
include_directories(.)
add_compile_definitions(DOCTEST_CONFIG_SUPER_FAST_ASSERTS)

if(KVSTORE_FUZZ)
  add_executable(fuzz_wire fuzz_wire.cc)
  target_compile_definitions(fuzz_wire PRIVATE KVSTORE_FUZZ)
  foreach(target fuzz_wire data_path control)
    target_compile_options(${target} PRIVATE -g ${common_level} -fsanitize=fuzzer-no-link)
  endforeach()
  target_link_options(fuzz_wire PRIVATE -fsanitize=fuzzer)
  kvstore_link_core(fuzz_wire)
  return()
endif()

# Tests load this fake of UCX and its RDMA NICs when KVSTORE_UCX_LIBRARY points to it.
add_library(fake_ucx SHARED fake_ucx.cc)
target_compile_options(fake_ucx PRIVATE ${common_level})
target_link_options(fake_ucx PRIVATE -Wl,-soname,libucp.so.0)
set_target_properties(fake_ucx PROPERTIES OUTPUT_NAME card NO_SONAME ON LIBRARY_OUTPUT_DIRECTORY "${PROJECT_BINARY_DIR}")

file(GLOB tests CONFIGURE_DEPENDS test_*.cc)
# ThreadSanitizer can find nothing in files whose tests start no thread.
if(KVSTORE_SANITIZE STREQUAL "thread")
  foreach(test IN LISTS tests)
    file(STRINGS "${test}" threaded REGEX "thread|async|Copier|Disks|Node::open|served\\.h|gpu_engine\\.h")
    if(NOT threaded)
      list(REMOVE_ITEM tests "${test}")
    endif()
  endforeach()
endif()
add_executable(kvstore_tests ${tests} main.cc fuzz_wire.cc)
target_compile_options(kvstore_tests PRIVATE -Og)  # Optimising the tests takes longer than it saves.
set_target_properties(kvstore_tests PROPERTIES EXPORT_COMPILE_COMMANDS ON)
target_link_options(kvstore_tests PRIVATE -Wl,--wrap=_Znwm,--wrap=_Znam)  # for test_allocation.cc
kvstore_link_core(kvstore_tests fake_cuda)
if(KVSTORE_WHOLE)
  target_precompile_headers(kvstore_tests PRIVATE precompiled.h)
  set_source_files_properties(main.cc fuzz_wire.cc PROPERTIES SKIP_PRECOMPILE_HEADERS ON)
endif()

add_executable(simulate EXCLUDE_FROM_ALL cluster/simulate.cc)
target_compile_options(simulate PRIVATE ${common_level})
kvstore_link_core(simulate)
