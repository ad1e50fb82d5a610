// Notices are log messages about events that the user should know of, but that cause no error. The
// C++ core queues them, and the Python side writes them to the log.
// Threads: any thread may call these functions.
#pragma once

#include <string>
#include <vector>

namespace kvstore {

struct Notice {
  std::string level;  // The level is "info", "warning" or "error".
  std::string text;
};

void add_notice(const char* level, std::string text);
std::vector<Notice> take_notices();

}  // namespace kvstore
