// What the user should hear of although no call fails. Python passes it on to the log.
// Threads: any.
#pragma once

#include <string>
#include <vector>

namespace kvstore {

struct Notice {
  std::string level;  // "info", "warning" or "error"
  std::string text;
};

void add_notice(const char* level, std::string text);
std::vector<Notice> take_notices();

}  // namespace kvstore
