// The transactions in a log of Mako, and the split of a log at a cut.
//
// Numbers are little-endian. A commit id is `timestamp*10 + epoch`.
//   transaction: u32 commit id, u16 number of writes, u32 length of the writes, the writes
//   log:         transactions, u32 highest commit id, u32 time
#ifndef PLIMSOLL_MAKO_TRANSACTIONS_HPP
#define PLIMSOLL_MAKO_TRANSACTIONS_HPP

#include <algorithm>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace plimsoll::mako {

/// A log with the commit id of its trailer.
struct StampedLog {
    uint32_t timestamp;
    std::string bytes;
};

/// A view of a log in Mako's format.
class Transactions {
  public:
    /// Returns nothing unless transactions fill the log up to its trailer, and `timestamp` is their highest commit id
    /// and the trailer's. A log may consist of its trailer.
    static std::optional<Transactions> parse(std::string_view log, uint32_t timestamp) {
        if (log.size() < trailer_bytes || number_at(log, log.size() - trailer_bytes) != timestamp) return std::nullopt;
        Transactions parsed;
        parsed.time_ = log.substr(log.size() - sizeof(uint32_t));
        log.remove_suffix(trailer_bytes);
        uint32_t highest = log.empty() ? timestamp : 0;
        while (!log.empty()) {
            if (log.size() < header_bytes) return std::nullopt;
            const size_t length = number_at(log, header_bytes - sizeof(uint32_t));
            if (length > log.size() - header_bytes) return std::nullopt;
            highest = std::max(highest, number_at(log, 0));
            parsed.transactions_.push_back(log.substr(0, header_bytes + length));
            log.remove_prefix(header_bytes + length);
        }
        return highest == timestamp ? std::make_optional(parsed) : std::nullopt;
    }

    bool has_any_up_to(uint32_t cut) const {
        const auto is_up_to_cut = [cut](std::string_view transaction) { return number_at(transaction, 0) <= cut; };
        return std::any_of(transactions_.begin(), transactions_.end(), is_up_to_cut);
    }

    /// Returns a log of the transactions with commit ids from `first` to `last`, in their order.
    StampedLog select(uint32_t first, uint32_t last) const {
        StampedLog log{0, ""};
        for (const std::string_view transaction : transactions_) {
            const uint32_t id = number_at(transaction, 0);
            if (id < first || id > last) continue;
            log.timestamp = std::max(log.timestamp, id);
            log.bytes += transaction;
        }
        for (int shift = 0; shift < 32; shift += 8) log.bytes.push_back(static_cast<char>(log.timestamp >> shift));
        log.bytes += time_;
        return log;
    }

  private:
    static constexpr size_t header_bytes = 10;
    static constexpr size_t trailer_bytes = 8;

    static uint32_t number_at(std::string_view bytes, size_t offset) {
        uint32_t number = 0;
        for (size_t at = 0; at < sizeof number; ++at) {
            number |= uint32_t{static_cast<unsigned char>(bytes[offset + at])} << 8 * at;
        }
        return number;
    }

    std::vector<std::string_view> transactions_;
    std::string_view time_;
};

}  // namespace plimsoll::mako

#endif  // PLIMSOLL_MAKO_TRANSACTIONS_HPP
