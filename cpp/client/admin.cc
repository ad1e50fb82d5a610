#include "client/admin.h"

#include <system_error>

namespace kvstore {
namespace {

[[noreturn]] void throw_as(std::errc kind, const std::string& message) {
  throw std::system_error(std::make_error_code(kind), message);
}

wire::NodesAre describe_node(const std::string& address, const wire::UsageIs& usage) {
  const auto count = [&](std::string_view name) {
    const auto at = std::ranges::find(usage.counts, name, &wire::Count::name);
    return at == usage.counts.end() ? 0 : at->value;
  };
  wire::NodesAre answer;
  wire::ClusterNode& node = answer.nodes.emplace_back();
  node.address = address;
  node.capacity_bytes = count("pool_bytes");
  node.counts = {count("taken_bytes"), count("slots"), count("requested"), count("hits"),
                 count("ssd_bytes")};
  node.counts.disk_id = count("ssd_capacity_bytes") + count("ssd_disks") > 0 ? 1 : 0;
  node.counts.disk_on = count("ssd_on") > 0;
  answer.states.emplace_back().disk_capacity_bytes = count("ssd_capacity_bytes");
  answer.states.back().disks_off = static_cast<uint32_t>(count("ssd_disks_off"));
  answer.keys = node.counts.blocks;
  answer.requested = node.counts.requested;
  answer.hits = node.counts.hits;
  return answer;
}

}  // namespace

AdminClient::AdminClient(std::vector<Address> addresses, const Token& token, Nanos timeout) {
  ClientOptions options;
  options.address = addresses.front();
  options.masters = std::move(addresses);
  options.masters_in_order = true;
  options.token = token;
  options.record = wire::kAdminToolRecord;
  options.part_bytes = 1;
  options.path = PathKind::kTcp;
  options.timeout = options.locate = timeout;
  // Do not wait for the server to come up, because that could take longer than `timeout`.
  options.wait = false;
  Failure failure;
  session_ = NodeSession::connect(options, std::make_shared<MaintenanceThread>(), &failure);
  if (failure.io == Io::kDone) return;
  throw_as(failure.io == Io::kRefused ? std::errc::permission_denied : std::errc::not_connected,
           failure.text());
}

template <class Answer>
Answer AdminClient::ask(const auto& message, uint16_t version_min, const char* lacks) {
  if (session_->wire_version() < version_min)
    throw_as(std::errc::permission_denied, name() + lacks);
  Answer answer;
  const Io io = session_->ask(message, &answer, session_->default_wait(), false);
  if (io == Io::kRefused)
    throw_as(std::errc::permission_denied, name() + ": " + session_->last_error());
  if (io != Io::kDone) throw_as(std::errc::not_connected, name() + ": no answer in time");
  return answer;
}

AdminClient::Nodes AdminClient::nodes() {
  if (session_->master()) return {ask<wire::NodesAre>(wire::Nodes{})};
  const auto usage = ask<wire::UsageIs>(wire::Usage{});
  return {describe_node(session_->options().address.text(), usage), usage.health};
}

wire::Draining AdminClient::drain(const wire::Drain& request) {
  if (session_->master()) {
    throw_as(std::errc::operation_not_supported,
             name() + " is a master; name a node, as kvstore stat lists them");
  }
  if (request.dry_run)
    return ask<wire::Draining>(request, 4, " is older than 0.4, and has no dry run; upgrade it");
  return ask<wire::Draining>(request, 2, " speaks wire 1, which cannot drain");
}

wire::SessionsAre AdminClient::sessions() {
  return ask<wire::SessionsAre>(wire::Sessions{}, 3,
                                " is older than 0.3, and lists no sessions; upgrade it");
}

constexpr const char* kNoCauses = " is older than 0.3, and has no hit statistics; upgrade it";

wire::HitStatsReply AdminClient::hit_stats() {
  return ask<wire::HitStatsReply>(wire::AskHitStats{}, 3, kNoCauses);
}

wire::Recorded AdminClient::record() { return ask<wire::Recorded>(wire::Record{}, 3, kNoCauses); }

std::string AdminClient::call(std::string request) {
  const char* const why = !session_->master() ? " is a node; name a master"
                          : session_->wire_version() < 2
                              ? " speaks wire 1, which knows no tenants; upgrade it"
                              : nullptr;
  if (why != nullptr) throw_as(std::errc::operation_not_supported, name() + why);
  return ask<wire::Called>(wire::Call{std::move(request)}).answer;
}

}  // namespace kvstore
