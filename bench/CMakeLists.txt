# The benchmarks' native programs. native_build.py builds the one that a workload needs.

set(KVSTORE_UCX_FOLDER "" CACHE PATH "The folder with UCX's include/ and lib/, for the program `ucx`")
set(CMAKE_RUNTIME_OUTPUT_DIRECTORY "${PROJECT_BINARY_DIR}")

# Each program compiles only the sources that it needs, so that a workload starts within seconds.
function(kvstore_benchmark name level)
  kvstore_sources(sources values/crc32c.cc values/copy_loop.cc ${ARGN})
  add_executable(${name} EXCLUDE_FROM_ALL native/${name}.cc ${sources})
  target_compile_options(${name} PRIVATE ${level})
endfunction()

kvstore_benchmark(probe -O3)
kvstore_benchmark(fleet -O2 connection/link.cc values/sha256.cc
  wire/resolver.cc wire/socket_io.cc wire/sockets.cc wire/wire.cc wire/wire_tenants.cc)
add_library(large_host MODULE EXCLUDE_FROM_ALL native/large_host.cc)
set_target_properties(large_host PROPERTIES PREFIX "" SUFFIX ""
  LIBRARY_OUTPUT_DIRECTORY "${PROJECT_BINARY_DIR}")
target_compile_options(large_host PRIVATE -fvisibility=default)
if(KVSTORE_UCX_FOLDER)
  kvstore_benchmark(ucx -O3)
  target_include_directories(ucx SYSTEM PRIVATE "${KVSTORE_UCX_FOLDER}/include")
  target_link_directories(ucx PRIVATE "${KVSTORE_UCX_FOLDER}/lib")
  target_link_libraries(ucx PRIVATE ucp ucs)
endif()
