// LogEvent is the callback that writes a structured event to the node's log.
#pragma once

#include <functional>
#include <string>
#include <utility>
#include <vector>

namespace kvstore {

using LogEvent = std::function<void(const std::string& level, const std::string& event,
                                    std::vector<std::pair<std::string, std::string>> fields)>;

}  // namespace kvstore
