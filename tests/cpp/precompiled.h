// What most test files include. With WHOLE=1 it is compiled once, and put before each of them.
#include <doctest/doctest.h>

#include <future>
#include <random>

#include "node/transport_local.h"
