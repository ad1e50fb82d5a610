// Owns the transport of a store. A store that connects before its server is up cannot know whether a
// node or a master will answer, so it has a client for each, and the first handshake chooses for good.
// Threads: any.
#pragma once

#include "transfer/transport.h"

namespace kvstore {

class TransportChoice {
 public:
  explicit TransportChoice(std::unique_ptr<Transport> known) : first_(std::move(known)) {}
  TransportChoice(std::unique_ptr<Transport> node, std::unique_ptr<Transport> cluster,
                  std::function<bool()> is_cluster)
      : first_(std::move(node)), cluster_(std::move(cluster)), is_cluster_(std::move(is_cluster)) {}
  ~TransportChoice() {
    if (cluster_ != nullptr)
      current().end();  // The other client would end their session unannounced.
  }

  // Returns the transport for calls that make no handshake. Grants and leases are ended at the
  // transport that made them.
  Transport& current() const { return cluster_ != nullptr && is_cluster_() ? *cluster_ : *first_; }
  Loans& loans() const { return first_->loans(); }  // A loan may span the first handshake.

  // Returns work(transport). If the node's client meets a master in this very call, it has moved
  // nothing, and the work is repeated with the cluster's client.
  template <class Work>
  auto call(const Work& work) const {
    while (true) {
      Transport& tried = current();
      try {
        auto result = work(tried);
        if (&tried == &current()) return result;
      } catch (const std::system_error&) {
        if (&tried == &current()) throw;
      }
    }
  }

 private:
  const std::unique_ptr<Transport> first_, cluster_;
  const std::function<bool()> is_cluster_;
};

}  // namespace kvstore
