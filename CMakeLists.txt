# The one description of the build. setup.py drives it for the extension, tests/cpp/Makefile for the
# native tests, the simulation and the fuzzer, and bench/native_build.py for the native benchmarks.
cmake_minimum_required(VERSION 3.21)
project(kvstore LANGUAGES CXX)

option(KVSTORE_WHOLE "Compile a few large units: quicker from scratch, but slow after an edit" OFF)
option(KVSTORE_DEBUG "Compile without optimisation, and with assertions" OFF)
option(KVSTORE_TESTS "Describe the native tests and the simulation; they need doctest" OFF)
option(KVSTORE_SHARED_LIBURING "Link liburing dynamically, for a wheel that will contain it" OFF)
set(KVSTORE_SANITIZE "" CACHE STRING "Any of address, undefined and thread, joined by commas")
set(KVSTORE_OPTIMIZE "" CACHE STRING "One flag such as -O1 for all sources, in place of their own")
set(KVSTORE_PYTHON_INCLUDE "" CACHE STRING "The folders of Python's headers; with them the extension is built")
set(KVSTORE_PYBIND11_INCLUDE "" CACHE PATH "The folder of pybind11's headers")
set(KVSTORE_VERSION "0" CACHE STRING "The version that the extension reports")

set(CMAKE_CXX_STANDARD 20)
set(CMAKE_CXX_STANDARD_REQUIRED ON)
set(CMAKE_CXX_EXTENSIONS OFF)
set(CMAKE_CXX_SCAN_FOR_MODULES OFF)

# ---- the toolchain

include(CheckCXXSourceCompiles)

find_program(KVSTORE_CCACHE ccache)
if(KVSTORE_CCACHE AND NOT CMAKE_CXX_COMPILER_LAUNCHER)
  # A ccache that cannot write its folder fails every compilation. The probe's source is new each
  # time, so that ccache has to store the result.
  string(RANDOM LENGTH 16 probe_name)
  file(WRITE "${PROJECT_BINARY_DIR}/ccache_probe.cc" "int probe_${probe_name};\n")
  execute_process(COMMAND "${KVSTORE_CCACHE}" "${CMAKE_CXX_COMPILER}" -c ccache_probe.cc -o ccache_probe.o
    WORKING_DIRECTORY "${PROJECT_BINARY_DIR}" RESULT_VARIABLE probe_status OUTPUT_QUIET ERROR_VARIABLE probe_error)
  if(probe_status EQUAL 0)
    set(CMAKE_CXX_COMPILER_LAUNCHER "${KVSTORE_CCACHE}")
  else()
    message(WARNING "The build goes on without ${KVSTORE_CCACHE}, which does not work: ${probe_error}")
  endif()
endif()

# With io_uring one system call starts many reads; without it the SSD tier uses threads. The static
# library lets the extension run on hosts where liburing is not installed.
if(KVSTORE_SHARED_LIBURING)
  set(liburing -luring)
else()
  set(liburing -l:liburing.a)
endif()
set(CMAKE_REQUIRED_LIBRARIES ${liburing})
set(CMAKE_REQUIRED_FLAGS -fPIC)  # The probe is a shared object, since not every static library fits one.
set(CMAKE_REQUIRED_LINK_OPTIONS -shared)
check_cxx_source_compiles([[
  #include <liburing.h>
  int main() { io_uring ring; return io_uring_queue_init(1, &ring, 0); }
]] KVSTORE_IO_URING)
unset(CMAKE_REQUIRED_LIBRARIES)
unset(CMAKE_REQUIRED_FLAGS)
unset(CMAKE_REQUIRED_LINK_OPTIONS)
if(KVSTORE_IO_URING)
  message(STATUS "SSD tier: io_uring")
  add_compile_definitions(KVSTORE_IO_URING)
else()
  message(STATUS "SSD tier: threads (liburing-dev is not there)")
  set(liburing "")
endif()

# ---- flags

# There is no -march: one build runs everywhere, and faster instructions are chosen at run time.
include_directories(cpp)
add_compile_options(-pthread)
add_link_options(-pthread)
# Warnings cost a twentieth of the time, and are of no use to somebody who only installs the package.
if(KVSTORE_TESTS OR NOT KVSTORE_WHOLE)
  add_compile_options(-Wall -Wextra -Wshadow)
endif()
# This warning is meant for headers, but a unity build includes sources too.
add_compile_options($<$<CXX_COMPILER_ID:GNU>:-Wno-subobject-linkage>)

if(KVSTORE_SANITIZE)
  add_compile_options(-fsanitize=${KVSTORE_SANITIZE} -fno-sanitize-recover=all -fno-omit-frame-pointer)
  add_link_options(-fsanitize=${KVSTORE_SANITIZE})
endif()
if(KVSTORE_TESTS)
  add_compile_options(-g1 -fno-omit-frame-pointer)
  set(common_level -O1)
elseif(KVSTORE_SANITIZE)
  add_compile_options(-g)
  set(common_level -O1)
elseif(KVSTORE_DEBUG)
  add_compile_options(-g -D_GLIBCXX_ASSERTIONS)
  set(common_level -O0)
else()
  add_compile_definitions(NDEBUG)
endif()
if(KVSTORE_OPTIMIZE)
  set(common_level ${KVSTORE_OPTIMIZE})
endif()
if(KVSTORE_PYTHON_INCLUDE)
  add_compile_options(-fPIC -fvisibility=hidden -fwrapv)
endif()

# Adds an object library that is optimised at `level`, unless the kind of build has one level for all.
# Its sources are compiled several at a time (a unity build), since most of the compiler's time goes
# into the standard library's templates, which each unit instantiates again. So a name in an anonymous
# namespace must be unique in its library.
function(kvstore_objects name level files_per_unit)
  if(common_level)
    set(level ${common_level})
  endif()
  if(KVSTORE_WHOLE)
    set(files_per_unit 0)
  endif()
  add_library(${name} OBJECT EXCLUDE_FROM_ALL ${ARGN})
  target_compile_options(${name} PRIVATE ${level})
  set_target_properties(${name} PROPERTIES UNITY_BUILD ON UNITY_BUILD_BATCH_SIZE ${files_per_unit})
endfunction()

# ---- the core

function(kvstore_sources variable)
  list(TRANSFORM ARGN PREPEND "${PROJECT_SOURCE_DIR}/cpp/")
  file(GLOB found CONFIGURE_DEPENDS ${ARGN})
  set(${variable} ${found} PARENT_SCOPE)
endfunction()

# This code runs at a start, in the background or once for a batch, or it waits for a device.
kvstore_sources(control_sources
  client/admin.cc client/connect.cc cluster_client/all_nodes.cc cluster_client/removal.cc
  connection/handshake.cc connection/maintenance_thread.cc connection/mapped_pool.cc connection/mapping.cc
  connection/nic_choice.cc connection/path_upkeep.cc connection/route.cc connection/topology.cc
  disk/disk_file.cc disk/disk_heap.cc disk/disk_queue*.cc disk/regions_health.cc disk/regions_packing.cc
  disk/regions_split.cc disk/split_*.cc
  gpu/cuda_driver.cc gpu/device.cc gpu/pool_pin.cc gpu/self_test.cc
  master/copy_*.cc master/member_registry.cc master/members.cc master/namespaces.cc master/member_records.cc
  master/name_history.cc master/named_put_relay.cc master/replica_scans.cc master/tenancy.cc
  member/agent.cc member/membership.cc member/orders.cc member/pull*.cc member/restoration.cc
  memory/host_limits.cc memory/interleave.cc memory/liveness.cc memory/pool_audit.cc memory/segment.cc
  node/node_restart.cc node/pin_room.cc node/prefetcher.cc node/scrubber.cc node/shared_copies.cc
  node/timed_pins.cc node_client/shared_reads.cc server/requests_share.cc
  server/connection_paths.cc server/exposure.cc server/paths.cc server/peers.cc server/server.cc
  wire/resolver.cc wire/routes.cc wire/sockets.cc wire/ucx_library.cc wire/wire_tenants.cc)
kvstore_sources(binding_sources python/*.cc)
kvstore_sources(core_sources */*.cc)
list(REMOVE_ITEM core_sources ${binding_sources})
# The rest runs for every block or key. A new file counts as such until it is listed above.
set(data_path_sources ${core_sources})
list(REMOVE_ITEM data_path_sources ${control_sources})

kvstore_objects(data_path -O3 6 ${data_path_sources})
kvstore_objects(control -O1 8 ${control_sources})

# Of a template that several units instantiate, the linker keeps the first, so the fastest comes first.
function(kvstore_link_core target)
  target_link_libraries(${target} PRIVATE data_path control ${ARGN} ${liburing} ${CMAKE_DL_LIBS})
endfunction()

# This target gives each source an entry of its own in compile_commands.json. `.ci/long packages` builds
# it, since a unit would hide that a source lacks a header which its neighbour includes.
add_library(each_source OBJECT EXCLUDE_FROM_ALL ${core_sources})
set_target_properties(each_source PROPERTIES EXPORT_COMPILE_COMMANDS ON)

# ---- the extension

if(KVSTORE_PYTHON_INCLUDE)
  set(CMAKE_REQUIRED_INCLUDES ${KVSTORE_PYTHON_INCLUDE})
  check_cxx_source_compiles([[
    #include <pyconfig.h>
    #include <bit>
    #include <span>
    #if !__has_include(<Python.h>)
    #error Python.h is missing
    #endif
    int main() { return std::popcount(std::span<const unsigned>().size()); }
  ]] KVSTORE_CXX20_AND_PYTHON_HEADERS)
  if(NOT KVSTORE_CXX20_AND_PYTHON_HEADERS)
    message(FATAL_ERROR "${CMAKE_CXX_COMPILER} lacks C++20, or Python.h is not in ${KVSTORE_PYTHON_INCLUDE}")
  endif()

  # pip installs pybind11 into a new folder for each build. With a copy, the bindings stay up to date.
  file(GLOB_RECURSE headers RELATIVE "${KVSTORE_PYBIND11_INCLUDE}" "${KVSTORE_PYBIND11_INCLUDE}/*.h")
  foreach(header IN LISTS headers)
    set(copy "${PROJECT_BINARY_DIR}/include/${header}")
    cmake_path(GET copy PARENT_PATH folder)
    file(MAKE_DIRECTORY "${folder}")
    file(COPY_FILE "${KVSTORE_PYBIND11_INCLUDE}/${header}" "${copy}" ONLY_IF_DIFFERENT)
  endforeach()

  kvstore_objects(bindings -O1 4 ${binding_sources})
  target_sources(each_source PRIVATE ${binding_sources})
  foreach(target bindings each_source)
    target_include_directories(${target} SYSTEM PRIVATE "${PROJECT_BINARY_DIR}/include" ${KVSTORE_PYTHON_INCLUDE})
    target_compile_definitions(${target} PRIVATE KVSTORE_VERSION="${KVSTORE_VERSION}")
  endforeach()
  add_library(_core MODULE)
  set_target_properties(_core PROPERTIES PREFIX "" LINKER_LANGUAGE CXX)
  kvstore_link_core(_core bindings)
  return()  # The sources of a wheel need not have tests/ and bench/.
endif()

add_subdirectory(tests/cpp)
add_subdirectory(bench)
