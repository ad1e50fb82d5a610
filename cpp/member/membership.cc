#include "member/membership.h"

#include <algorithm>
#include <system_error>

#include "values/placement.h"
#include "values/timing.h"

namespace kvstore {

Membership::Membership(std::vector<Address> masters, Reporter::Options options, uint64_t copy_rate,
                       double hot_fraction)
    : masters_(std::move(masters)),
      options_(std::move(options)),
      orders_(options_.node, {options_.token, hot_fraction, options_.nics}, options_.log) {
  options_.node->replication().join(host_id(machine_name()), copy_rate);
  options_.node->report_rounds().set_in_cluster(true);
  thread_ = std::thread([this] { run(); });
}

Membership::~Membership() {
  {
    const std::lock_guard lock(mutex_);
    ending_.store(true);
  }
  ended_.notify_all();
  thread_.join();
  for (const auto& reporter : reporters_) {
    if (reporter != nullptr) reporter->end(true);
  }
  reporters_ = {};
  options_.node->report_rounds().set_in_cluster(false);
}

void Membership::run() {
  for (bool first = true; !ending_.load(); first = false) {
    bool resolved = false;
    auto masters =
        each_master(masters_, {monotonic_now() + timing.master_lookup, &ending_}, &resolved);
    try {
      if (first || resolved)
        report_to(std::move(masters));  // A resolver that is down ends nothing.
    } catch (const std::system_error& no_thread) {
      options_.log("warning", "no thread for a master", {{"why", no_thread.what()}});
    }
    std::unique_lock lock(mutex_);
    ended_.wait_for(lock, std::chrono::nanoseconds(timing.master_lookup_again),
                    [this] { return ending_.load(); });
  }
}

void Membership::report_to(std::vector<Address> masters) {
  for (auto& reporter : reporters_) {
    const auto is_its = [&](const Address& one) { return one.text() == reporter->master().text(); };
    if (reporter != nullptr && std::erase_if(masters, is_its) == 0) reporter.reset();
  }
  for (size_t index = 0; index < kMastersMax && !masters.empty(); ++index) {
    if (reporters_[index] != nullptr) continue;
    reporters_[index] = std::make_unique<Reporter>(options_, orders_, index, masters.back());
    masters.pop_back();
  }
  if (!masters.empty() && !std::exchange(warned_too_many_, true))
    options_.log("warning", "too many masters", {{"most", std::to_string(kMastersMax)}});
}

}  // namespace kvstore
