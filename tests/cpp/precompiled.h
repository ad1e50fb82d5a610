// Lists the headers that most tests need. With WHOLE=1 this is their precompiled header.
#include <doctest/doctest.h>

#include <future>
#include <random>

#include "node/transport_local.h"
