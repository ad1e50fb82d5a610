#include "client/route.h"

#include "wire/resolver.h"

namespace kvstore {

Advertised advertise(std::span<const Address> listen, const std::string& towards_master) {
  const auto at = [](const std::string& ip, const Address& bound) {
    return Address{ip, bound.port, {}}.text();
  };
  const auto loopback = [&](const Address& bound) {
    if (!is_wildcard(bound.host)) return bound.text();
    return at(is_ipv6(bound.host) ? "::1" : "127.0.0.1", bound);
  };
  const bool beside_master = is_loopback(towards_master);
  for (const Address& bound : listen) {
    if (is_loopback(bound.host)) continue;
    if (!is_wildcard(bound.host)) return {bound.text()};
    if (is_ipv6(bound.host) != is_ipv6(towards_master)) continue;
    if (beside_master) return {loopback(bound), wire::Route::kAtMaster};
    return {at(towards_master, bound)};
  }
  for (const Address& bound : listen) {  // a wildcard of the other family
    const std::string ip =
        is_wildcard(bound.host) ? own_ip(is_ipv6(bound.host), towards_master) : "";
    if (!ip.empty()) return {at(ip, bound)};
  }
  return {loopback(listen.front()), beside_master ? wire::Route::kDirect : wire::Route::kOwnHost};
}

std::optional<Address> dial_address(const std::string& address, wire::Route route,
                                    const Address& master) {
  std::string error;
  auto parsed = Address::parse(address, &error);
  if (parsed && route == wire::Route::kAtMaster && !master.local() && !is_loopback(master.host))
    parsed->host = master.host;
  return parsed;
}

}  // namespace kvstore
